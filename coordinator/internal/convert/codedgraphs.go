// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"fmt"

	"github.com/distorch/distorch/coordinator/internal/lru"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// maxCodedGraphs limits the rewritten graphs that a ModelCache keeps.
const maxCodedGraphs = 16

// CodedGraph returns a model's graph for a plan's state bits. The model must have the plan's LoRAs.
// Results are cached, because every forward needs the graph and a rewrite takes milliseconds.
func (g *ModelCache) CodedGraph(m *reconcile.Model, p *pb.Plan) (*graph.Model, error) {
	if p.GetStateBits() == 0 {
		return m.Graph, nil
	}
	g.mu.Lock()
	if g.coded == nil {
		g.coded = lru.New[string, *graph.Model](maxCodedGraphs, 0)
	}
	cache := g.coded
	g.mu.Unlock()
	key := fmt.Sprintf("%#v", []any{m.ID, m.Digest, LoRAsFromProto(p.Loras), p.Dtype, p.StateBits})
	if found, ok := cache.Get(key); ok {
		return found, nil
	}
	coded, err := reconcile.WithCodedState(m, int(p.StateBits))
	if err != nil {
		return nil, err
	}
	cache.Add(key, coded.Graph, 0)
	return coded.Graph, nil
}
