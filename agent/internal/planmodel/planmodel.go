// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package planmodel opens the model of a plan: its program, and its files as one checkpoint. The
// model is either a hand-written graph with its LoRAs, or the block table of a recorded model.
//
// Only package agent imports it. It allocates no device memory.
package planmodel

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/agent/internal/tensorcache"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Opener opens the models of plans.
type Opener struct {
	Store *store.Store
	Files *modelfiles.Manager
	// Tensors keeps the original weights of models with merged LoRAs. It may be nil.
	Tensors *tensorcache.Cache

	graph atomic.Pointer[cachedGraph] // the most recently loaded graph

	mu     sync.Mutex
	tables []cachedTable // the newest last
}

// Model is the open model of a plan.
type Model struct {
	Program    *graph.Program // at the plan's workload
	Checkpoint stage.Checkpoint
	Table      *recording.Table // nil for a hand-written graph
	// Versions identify the bytes of the model's files by their ids. They omit the LoRAs of a
	// hand-written graph, and files that a client uploaded, whose id is their checksum.
	Versions map[string]modelfiles.Version

	download atomic.Pointer[pb.WeightsCopy] // nil unless OpenUploads is running
	sources  []*modelfiles.Source
	closers  []func() error // of the files that are not in sources
}

// Open opens the model of a plan. The caller calls OpenUploads before the load, and closes it afterwards.
func (o *Opener) Open(ctx context.Context, p *pb.Plan) (*Model, error) {
	compute, err := tensor.ParseDType(strings.ToUpper(p.Dtype))
	if err != nil {
		return nil, err
	}
	m, open := &Model{Versions: map[string]modelfiles.Version{}}, o.openHandWritten
	if p.Recorded != nil {
		open = o.openRecorded
	}
	if err := open(ctx, p, compute, m); err != nil {
		return nil, m.Close(err)
	}
	return m, nil
}

// ReadsFile reports whether a plan has weights from the file with the given id.
func ReadsFile(p *pb.Plan, id string) bool {
	return p.Model == id || slices.ContainsFunc(p.Loras, func(l *pb.LoRA) bool { return l.Id == id }) ||
		slices.ContainsFunc(p.Recorded.GetFiles(), func(f *pb.RecordedFile) bool { return f.Id == id })
}

// identifySource returns the version of an open file, even if the node has not announced it yet.
func identifySource(s *modelfiles.Source) modelfiles.Version {
	return cmp.Or(s.Version, modelfiles.Version{Mark: fmt.Sprint(s.Stamp)})
}

// openSource opens a file of the cluster and adds it to a model.
func (o *Opener) openSource(ctx context.Context, ref modelfiles.Ref, m *Model) (*modelfiles.Source, error) {
	s, err := o.Files.Open(ctx, ref)
	if err != nil {
		return nil, err
	}
	m.sources, m.Versions[ref.ID] = append(m.sources, s), s.Version
	return s, nil
}

// Close closes the files after a load that ended with err, which may be nil. It returns err and
// its own errors. Stages that read later have opened the files again.
func (m *Model) Close(err error) error {
	for _, done := range m.closers {
		err = errors.Join(err, done())
	}
	for _, s := range slices.Backward(m.sources) {
		err = s.Close(err)
	}
	return err
}

// Progress returns the sum of all transfers from other nodes, or nil if all files are local.
func (m *Model) Progress() (sum *pb.WeightsCopy) {
	sum = proto.CloneOf(m.download.Load())
	for _, s := range m.sources {
		p := s.Progress()
		if p == nil {
			continue
		}
		if sum == nil {
			sum = p
			continue
		}
		sum.CopiedBytes += p.CopiedBytes
		sum.TotalBytes += p.TotalBytes
		sum.From, sum.Wrong = union(sum.From, p.From), union(sum.Wrong, p.Wrong)
		if p.Left.AsDuration() > sum.Left.AsDuration() {
			sum.Left = p.Left
		}
	}
	return sum
}

func union(a, b []string) []string {
	return slices.Compact(slices.Sorted(slices.Values(slices.Concat(a, b))))
}
