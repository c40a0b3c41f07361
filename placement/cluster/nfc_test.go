// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import "testing"

func TestToNFCComposesAccents(t *testing.T) {
	if got, want := toNFC("bu\u0308ro"), "b\u00fcro"; got != want {
		t.Errorf("got %+q, want %+q", got, want)
	}
}
