// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"fmt"
	"slices"
	"testing"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

func TestOldSeriesKeepATombstone(t *testing.T) {
	var results []blobstore.Info
	for n := maxTombstones + 5; n > 0; n-- {
		results = append(results, blobstore.Info{Key: fmt.Sprintf("files/output/new_%05d_.png", n)})
	}
	old := []blobstore.Info{{Key: "files/output/plain.png"}, {Key: "files/output/old_00002_.png"}, {Key: "files/output/old_00001_.png"}}
	if got := needTombstones(append(results, old...))[maxTombstones:]; !slices.Equal(got, old[:2]) {
		t.Errorf("beyond the newest results: %v", got)
	}
}
