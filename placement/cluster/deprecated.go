// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

// ParseFLOPs parses a compute rate such as "60TFLOP/s" and returns it in FLOP/s.
//
// Deprecated: Use [Parse], which reads the rates of a whole cluster file.
func ParseFLOPs(text string) (float64, error) {
	v, _, err := flops().amount(text)
	return v, err
}
