// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blocktables

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/test/support/recordedtest"
)

func TestOfferedTableIsNotDecoded(t *testing.T) {
	offered := recordedtest.Chain{File: strings.Repeat("a", 64), Rows: 4, Factor: 2}.Table(t)
	other := recordedtest.Chain{File: strings.Repeat("b", 64), Rows: 4, Factor: 2}.Table(t)
	var c Cache
	c.Offer(offered)
	c.Prune(&store.State{})
	if c.Get(&pb.RecordedModel{Blocks: offered.Encode()}).Table != offered {
		t.Error("the offered table was decoded")
	}
	if c.Get(&pb.RecordedModel{Blocks: other.Encode()}).Table.Digest() != other.Digest() {
		t.Error("the offered table was returned for another one")
	}
}
