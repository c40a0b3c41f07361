// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import "testing"

func TestDeprecatedParseFLOPs(t *testing.T) {
	if got, err := ParseFLOPs("60TFLOP/s"); got != 60e12 || err != nil {
		t.Errorf("got %g, %v", got, err)
	}
	if _, err := ParseFLOPs("60GB"); err == nil {
		t.Error("a size was accepted as a compute rate")
	}
}
