// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestTierWords: each kind of tier has a word in the record.
func TestTierWords(t *testing.T) {
	for word := range pb.BlockTier_Kind_name {
		kind := pb.BlockTier_Kind(word)
		if kind == pb.BlockTier_KIND_UNSPECIFIED {
			continue
		}
		in := []*pb.BlockTier{{Kind: kind, Blocks: 1}}
		if out := tiersToProto(tiersFromProto(in)); out[0].Kind != kind {
			t.Errorf("%s came back as %s", kind, out[0].Kind)
		}
	}
}
