// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/graph/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

func TestSameGraph(t *testing.T) {
	g := flux.Model{Channels: 4, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Vector: 32, Double: 1, Single: 1, Axes: []int64{8, 12, 12}}.Build(arch.Options{})
	digest, err := wire.Digest(g)
	if err != nil {
		t.Fatal(err)
	}
	for _, named := range []string{digest, ""} { // an older coordinator names none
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

// TestFailure: a node that no other gives a model's files says which, not that a file of its
// own changed.
func TestFailure(t *testing.T) {
	err := fmt.Errorf("stage 0 of a: %w", errors.Join(&weights.NobodyError{Model: "m", Why: errors.New("node b: it cannot be reached")}))
	o := failure(err)
	if id, ok := store.CopiedID(o.File); !ok || id != "m" || o.Message != "stage 0 of a: no node can send its weights now: node b: it cannot be reached" {
		t.Errorf("it reports %v", o)
	}
}
