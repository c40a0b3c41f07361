// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement_test

import (
	"testing"

	"github.com/distorch/distorch/placement"
)

func TestRefusalDoesNotRoundTheNeedToZero(t *testing.T) {
	err := &placement.InfeasibleError{Label: "model demo", Needs: 18_400_000, Total: 2_000_000_000}
	if want := "model demo: needs 18.4 MB, nodes offer 2.0 GB"; err.Error() != want {
		t.Errorf("got %q, want %q", err, want)
	}
}
