// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package view

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/internal/base/nodename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Nodes are those that compute a plan, in the order of its stages and their members, each
// once; never nil.
func Nodes(p *pb.Plan) []nodename.On {
	out := []nodename.On{}
	add := func(name, id string) {
		if n := nodename.Of(cmp.Or(name, id), id); !slices.Contains(out, n) {
			out = append(out, n)
		}
	}
	for _, s := range p.GetStages() {
		add(s.GetNodeName(), s.GetNode())
		for _, m := range s.GetMembers() {
			add(m.GetNodeName(), m.GetNode())
		}
	}
	return out
}
