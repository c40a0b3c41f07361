// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planmodel

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/graph/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestSameGraph(t *testing.T) {
	g := flux.Model{Channels: 4, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Vector: 32, Double: 1, Single: 1, Axes: []int64{8, 12, 12}}.Build(arch.Options{})
	digest, err := wire.Digest(g)
	if err != nil {
		t.Fatal(err)
	}
	for _, named := range []string{digest, ""} { // a stored plan may name none
		if err := checkGraph(&pb.Plan{Graph: named}, g); err != nil {
			t.Errorf("the graph %q: %v", named, err)
		}
	}
	err = checkGraph(&pb.Plan{ModelName: "m", Graph: "0123456789abcdef"}, g)
	want := "the graph of m is " + digest[:12] + " here and 0123456789ab in the plan; "
	if err == nil || !strings.HasPrefix(err.Error(), want) || !strings.Contains(err.Error(), "install the same distorch") {
		t.Errorf("another graph: %v", err)
	}
}
