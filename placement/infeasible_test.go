// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement_test

import (
	"testing"

	"github.com/distorch/distorch/placement"
)

func TestRefusalDoesNotRoundTheNeedToZero(t *testing.T) {
	err := &placement.InfeasibleError{Label: "model demo", Needs: 18_400_000, Total: 2_000_000_000}
	err.Offers = []placement.Offer{{Name: "a", Bytes: 1_987_500_000}, {Name: "b", Bytes: 12_500_000}}
	if want := "model demo: needs 18.4 MB, nodes offer 2.0 GB (a: 2.0 GB, b: 12.5 MB)"; err.Error() != want {
		t.Errorf("got %q, want %q", err, want)
	}
}
