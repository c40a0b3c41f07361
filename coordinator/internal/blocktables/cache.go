// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package blocktables builds the block tables of recorded deployments, and caches the decoded ones.
//
// The coordinator imports it. It reads the headers of files that clients uploaded, and does no
// other I/O.
package blocktables

import (
	"bytes"
	"errors"
	"maps"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Decoded is a block table with the model that the planner places.
type Decoded struct {
	Table *recording.Table // nil if Model has a Problem
	Model *reconcile.Model
	sizes *stateSizes
}

// Cache holds the decoded tables of the cluster's specs. It is safe for concurrent use, and its zero
// value is ready.
type Cache struct {
	mu      sync.Mutex
	decoded map[string]Decoded // by the encoded table
	built   *recording.Table   // see Offer; may be nil
}

// Offer stores a table that was just built, so that Get need not decode it. Only the latest one is kept.
// Prune leaves it, because its spec is written only after it has been planned.
func (c *Cache) Offer(t *recording.Table) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.built = t
}

// Get returns the decoded table of a recorded model.
func (c *Cache) Get(r *pb.RecordedModel) Decoded {
	c.mu.Lock()
	defer c.mu.Unlock()
	d, ok := c.decoded[string(r.GetBlocks())]
	if !ok {
		if c.decoded == nil {
			c.decoded = map[string]Decoded{}
		}
		d = c.decode(r.GetBlocks())
		c.decoded[string(r.GetBlocks())] = d
	}
	return d
}

// Prune drops the tables that no spec has.
func (c *Cache) Prune(st *store.State) {
	c.mu.Lock()
	defer c.mu.Unlock()
	used := map[*reconcile.Model]bool{}
	for _, e := range st.Specs {
		used[c.decoded[string(e.Value.GetRecorded().GetBlocks())].Model] = true
	}
	maps.DeleteFunc(c.decoded, func(_ string, d Decoded) bool { return !used[d.Model] })
}

// decode returns the entry for an encoded table. The caller holds mu.
func (c *Cache) decode(blocks []byte) Decoded {
	t := c.built
	if t == nil || !bytes.Equal(t.Encode(), blocks) {
		var err error
		if t, err = recording.DecodeTable(blocks); err != nil {
			return Decoded{Model: &reconcile.Model{Problem: err.Error()}}
		}
	}
	return Decoded{t, &reconcile.Model{
		Graph: t.Model(), Digest: t.Digest(), Stored: t.Stored(), Products: t.Products(),
		RecordingVersion: uint32(max(t.Version, 1)), Activation: float64(t.Activation),
	}, &stateSizes{}}
}

// Fit is how well a table suits a client's graphs.
type Fit int

// The values of Fit.
const (
	Unplaced  Fit = iota // it lacks weights or memory for a graph
	Suitable             // it admits all graphs
	Oversized            // it admits them, but a new table would take at most three quarters of its memory
)

// Fit compares a table with the graphs of a part of a workflow. The error is that of an invalid graph.
func (d Decoded) Fit(part string, graphs []*recording.Graph) (Fit, error) {
	if d.Table == nil {
		return Unplaced, nil
	}
	var state tensor.Bytes // the largest that leaves a block; all other sizes grow with it
	for _, g := range graphs {
		size, err := d.sizes.get(d.Table, g)
		if errors.Is(err, recording.ErrUnplaced) {
			return Unplaced, nil
		} else if err != nil {
			return Unplaced, err
		}
		state = max(state, size)
	}
	if float64(state)*partOptions[part].Headroom <= 0.75*float64(d.Table.Limits.State) {
		return Oversized, nil
	}
	return Suitable, nil
}

// Describe returns a copy of a recorded model for a status, with the names of its blocks in the place
// of the table. A list of statuses with their tables would exceed gRPC's message size.
func (c *Cache) Describe(r *pb.RecordedModel, withBlocks bool) *pb.RecordedModel {
	if r == nil {
		return nil
	}
	out := &pb.RecordedModel{Part: r.Part, Files: r.Files}
	if withBlocks && len(r.Blocks) > 0 {
		out.BlockNames = c.Get(r).blockNames()
	}
	return out
}

func (d Decoded) blockNames() (names []string) {
	if d.Table == nil {
		return nil
	}
	for i := range d.Model.Graph.Runs {
		names = append(names, d.Model.Graph.Runs[i].Name)
	}
	return names
}

// DescribeStatus removes the block tables from a status. With detailed, the spec names its blocks.
func (c *Cache) DescribeStatus(d *pb.DeploymentStatus, detailed bool) {
	if d.Spec.GetRecorded() == nil {
		return
	}
	d.Spec = proto.CloneOf(d.Spec)
	d.Spec.Recorded = c.Describe(d.Spec.Recorded, detailed)
	d.Plan = proto.CloneOf(d.Plan)
	for _, p := range []*pb.Plan{d.Plan, d.Plan.GetEviction().GetInRam()} {
		if p != nil {
			p.Recorded = c.Describe(p.Recorded, false)
		}
	}
}
