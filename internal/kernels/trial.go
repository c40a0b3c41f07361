// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels

import "strings"

// Trial is the result of trying one kernel on one device, in one compute dtype.
type Trial struct {
	Kernel
	DType string
	// Library names the code that runs, such as "comfy-kitchen-0.2.40-cuda". It is empty if the
	// kernel could not be loaded.
	Library string
	// Reason says why the kernel is left out, and how to fix that. It is empty if the kernel passed.
	Reason string
	// Slower is set if the kernel's only fault is its speed. Such a kernel can still be forced.
	Slower bool
	// Pending is set if the trial has yet to run. Reason then says why.
	Pending bool
	// Speedup is the time of the reference arithmetic divided by the kernel's.
	Speedup float64
	// Rate is in FLOP/s for products and attention. For Norm it is in moved bytes per second, as
	// graph.Cost counts them, and for Dequantise in weights per second. For State it is in elements
	// that are encoded and decoded per second.
	Rate float64
	// RowAlignment is the multiple of rows at which a token share must begin for bit-identical
	// output. It is 1 for a kernel whose rows are independent.
	RowAlignment int
}

// Trials are the results of one device in one compute dtype.
type Trials []Trial

// Find returns the result for a kernel, and whether the kernel was tried.
func (ts Trials) Find(k Kernel) (Trial, bool) {
	for _, t := range ts {
		if t.Kernel == k {
			return t, true
		}
	}
	return Trial{}, false
}

// ClassSuffix returns what a set adds to the numerics class of the device with these results, such
// as "+int8=comfy-kitchen-0.2.40-cuda". A kernel without a result appears by its name.
func (ts Trials) ClassSuffix(s Set) string {
	var b strings.Builder
	for _, k := range s.Kernels() {
		name := k.Name
		if t, ok := ts.Find(k); ok && t.Library != "" {
			name = t.Library
		}
		b.WriteString("+" + string(k.Role) + "=" + name)
	}
	return b.String()
}
