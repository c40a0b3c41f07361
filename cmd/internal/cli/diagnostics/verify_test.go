// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnostics

import (
	"testing"
)

func TestSharesByNumber(t *testing.T) {
	if got := parseWeights("2"); len(got) != 2 || got[0] != got[1] {
		t.Errorf("--shares 2 gives %v", got)
	}
}
