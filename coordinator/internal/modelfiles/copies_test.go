// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// heldBy is a cluster whose nodes have a model with these contents; "" is not
// read yet.
func heldBy(contents map[string]string) *store.State {
	st := &store.State{
		Nodes: map[string]store.Entry[*pb.NodeRecord]{}, Holders: map[store.NodeOf]store.Entry[*pb.HolderRecord]{},
		Models: map[string]store.Entry[*pb.ModelRecord]{"m": {Value: &pb.ModelRecord{Id: "m", Name: "flux", FileBytes: 200}}},
	}
	for node, c := range contents {
		h := &pb.HolderRecord{Model: "m", Node: node, Path: "/" + node + "/flux", Paths: []string{"/" + node + "/flux"}, Content: c, HashedBytes: 50}
		if c != "" {
			h.HashedBytes = 0
			h.Blocks = []*pb.ContentBlock{{Name: "", Digest: []byte("same")}, {Name: "blocks.1", Digest: []byte(c)}}
		}
		st.Nodes[node] = store.Entry[*pb.NodeRecord]{Value: &pb.NodeRecord{Id: node, Name: node}}
		st.Holders[store.NodeOf{Of: "m", Node: node}] = store.Entry[*pb.HolderRecord]{Value: h}
	}
	return st
}

func planOver(nodes ...string) *pb.Plan {
	p := &pb.Plan{Model: "m", ModelName: "flux", Numerics: "equals one device (native/1)"}
	for _, n := range nodes {
		p.Stages = append(p.Stages, &pb.Stage{Node: n})
	}
	return p
}

// TestPlanCopies: what is said of a plan's files, and what its numerics rest on.
func TestPlanCopies(t *testing.T) {
	for name, c := range map[string]struct {
		contents map[string]string
		plan     *pb.Plan
		says     []string // none: nothing
		unsure   bool
	}{
		"alike":             {map[string]string{"a": "x", "b": "x"}, planOver("a", "b"), nil, false},
		"alone and unread":  {map[string]string{"a": "", "b": ""}, planOver("a"), nil, false},
		"two of two unread": {map[string]string{"a": "", "b": ""}, planOver("a", "b"), []string{"not compared yet", "a (25 % read), b (25 % read)", "`distorch models verify flux`"}, true},
		"one odd": {
			map[string]string{"a": "x", "b": "x", "c": "y"}, planOver("a", "b"),
			[]string{"on c (/c/flux) differs in blocks.1 from that on a (/a/flux), b (/b/flux); copy it there again"}, false,
		},
		"one of each": {map[string]string{"a": "x", "b": "y"}, planOver("a"), []string{"on b (/b/flux) differs", "it is not known which copy is correct"}, false},
	} {
		t.Run(name, func(t *testing.T) {
			text, unsure := (&Indexer{}).Index(heldBy(c.contents)).CheckPlan(c.plan)
			if unsure != c.unsure || (text == "") != (len(c.says) == 0) {
				t.Errorf("%q, unsure %v", text, unsure)
			}
			for _, part := range c.says {
				if !strings.Contains(text, part) {
					t.Errorf("%q does not have %q", text, part)
				}
			}
			if got := WithCaveat(c.plan, unsure).Numerics; strings.HasSuffix(got, "not known yet") != c.unsure || !strings.HasPrefix(got, c.plan.Numerics) {
				t.Errorf("numerics: %s", got)
			}
		})
	}
}
