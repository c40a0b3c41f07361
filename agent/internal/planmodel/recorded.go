// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planmodel

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// openRecorded fills m with the block table of a recorded model and the cluster's files that it names.
func (o *Opener) openRecorded(ctx context.Context, p *pb.Plan, compute tensor.DType, m *Model) error {
	if err := o.loadTable(p, compute, m); err != nil {
		return err
	}
	if len(p.Recorded.Files) != len(m.Table.Files) {
		return fmt.Errorf("the plan of %s lists %d files, and its block table %d; undeploy it and run the workflow again", p.Deployment, len(p.Recorded.Files), len(m.Table.Files))
	}
	all := &joinedFile{table: m.Table}
	stamp, sources := checkpoint.Stamp{}, map[string]*modelfiles.Source{}
	for _, file := range p.Recorded.Files {
		if file.Brought {
			all.files = append(all.files, nil) // see OpenUploads
			continue
		}
		ref := modelfiles.Ref{ID: file.Id, Name: file.Name, Content: file.Content}
		if file.Id == p.Model {
			ref.Content = p.Content
		}
		s, err := o.openSource(ctx, ref, m)
		if err != nil {
			return err
		}
		cached := o.Tensors.WrapLocal(s.File, s.Stamp, file.Id, identifySource(s), overwritesWeights(p, m.Table))
		all.files, stamp, sources[file.Id] = append(all.files, cached), append(stamp, s.Stamp...), s
	}
	if s := sources[p.Model]; s != nil {
		o.Files.InUse.Opened(p, s, stamp)
	}
	m.Checkpoint = stage.Checkpoint{File: all, Stamp: stamp, Ahead: prefetcher(m.Table, sources)}
	return nil
}

// maxCachedTables covers the encoders, the models and the VAE of a workflow.
const maxCachedTables = 6

// cachedTable is a decoded block table with its program. Both are immutable.
type cachedTable struct {
	table   *recording.Table
	program *graph.Program
}

// loadTable sets m's table and program. It caches the latest ones, because the parts of a workflow may
// return from RAM for every prompt.
func (o *Opener) loadTable(p *pb.Plan, compute tensor.DType, m *Model) (err error) {
	o.mu.Lock()
	defer o.mu.Unlock()
	for _, c := range o.tables {
		if c.program.Compute == compute && bytes.Equal(c.table.Encode(), p.Recorded.Blocks) {
			m.Table, m.Program = c.table, c.program
			return nil
		}
	}
	if m.Table, err = recording.DecodeTable(p.Recorded.Blocks); err != nil {
		return fmt.Errorf("block table of %s: %w; install the same distorch on this node and the coordinator", p.ModelName, err)
	}
	if m.Program, err = graph.Specialise(m.Table.Model(), graph.Dims{}, compute); err != nil {
		return fmt.Errorf("block table of %s: %w", p.ModelName, err)
	}
	if o.tables = append(o.tables, cachedTable{m.Table, m.Program}); len(o.tables) > maxCachedTables {
		o.tables = slices.Delete(o.tables, 0, 1)
	}
	return nil
}

// overwritesWeights reports whether a plan merges patches into its weights, so that another strength needs
// the originals. Weights in the stored form stay as they are, and are merged for each use.
func overwritesWeights(p *pb.Plan, t *recording.Table) bool {
	if !slices.ContainsFunc(p.Stages, func(s *pb.Stage) bool { return s.Node != "" && !s.Stored }) {
		return false
	}
	for i := range t.Weights {
		if r := t.Weights[i].Recipe; r != nil && len(r.Piece.Weights) > 1 {
			return true
		}
	}
	return false
}

// prefetcher returns a function that prefetches weights from the files that other nodes send.
func prefetcher(table *recording.Table, sources map[string]*modelfiles.Source) func(weights []string) {
	whole := func(name string) arch.Source { return arch.Source{Slices: []arch.Slice{{Tensor: name}}} }
	return func(weights []string) {
		tensors := map[string][]string{} // by file
		for _, w := range weights {
			file, name := table.Source(w)
			tensors[file] = append(tensors[file], name)
		}
		for id, s := range sources {
			if prefetch := s.Prefetcher(whole); prefetch != nil {
				prefetch(tensors[id])
			}
		}
	}
}
