// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
)

// errNeedsRecording is the error of a run without a graph on a stage of a recorded model.
var errNeedsRecording = errors.New("the model is recorded, and the run has no recorded graph; update the coordinator")

// maxWorkRatio is the largest factor by which a graph's work may differ from the block table's
// for its duration to correct the forecast. Efficiency changes with size.
const maxWorkRatio = 1.25

// Table returns the block table of a recorded model, or nil for a hand-written graph.
func (st *Stage) Table() *recording.Table { return st.cfg.Recorded }

// NewRecordedRun specialises a stage of a recorded model for a graph, given as JSON. kept are the
// indices of the inputs that come as conditioning. If the graph is at fault, the error is an
// engine.ErrRefused.
func (st *Stage) NewRecordedRun(ctx context.Context, text []byte, kept []int) (*Run, error) {
	if st.cfg.Recorded == nil {
		return nil, fmt.Errorf("%w: the stage runs a hand-written graph", engine.ErrRefused)
	}
	key := newGraphKey(text, kept)
	compiled, isCached := st.idleGraphs.take(key)
	if !isCached {
		g, err := recording.Parse(text)
		if err != nil {
			return nil, fmt.Errorf("%w: %w", engine.ErrRefused, err)
		}
		bound, err := st.cfg.Recorded.BindAccepted(g, kept, st.cfg.Program.Compute)
		if err != nil {
			return nil, fmt.Errorf("%w: %w", engine.ErrRefused, err)
		}
		compiled.program = bound.Program
	}
	r, err := st.newRun(ctx, compiled)
	if err != nil {
		return nil, err
	}
	r.share, r.graphKey = r.workRatio(), &key
	return r, nil
}

// concurrentCompiles is the number of segments that wait at the engine together.
const concurrentCompiles = 32

// compileRecorded compiles the run's segments concurrently, and returns the error of the first one
// that failed. Each block has its own segment, and a round trip to the worker takes longer than a
// check that it has cached.
func (r *Run) compileRecorded(ctx context.Context) error {
	r.programs = make([]engine.Program, len(r.launches))
	errs := make([]error, len(r.launches))
	var group errgroup.Group
	group.SetLimit(concurrentCompiles)
	for i, l := range r.launches {
		group.Go(func() error {
			r.programs[i], errs[i] = r.stage.session.Compile(ctx, l.Segment)
			return nil
		})
	}
	_ = group.Wait() // the errors are in errs
	return cmp.Or(errs...)
}

// workRatio returns the run's work as a fraction of the work that the stage's forecast assumes,
// or 0 if the two are not comparable.
func (r *Run) workRatio() float64 {
	c := &r.stage.cfg
	planned, err := c.Program.Stage(c.FirstBlock, c.Blocks, c.Head, c.Tail)
	if err != nil {
		return 0
	}
	if ratio := workOf(r.launches) / workOf(planned); ratio >= 1/maxWorkRatio && ratio <= maxWorkRatio {
		return ratio
	}
	return 0
}

func workOf(launches []graph.Launch) (work float64) {
	for _, l := range launches {
		work += float64(l.Segment.Cost.LinearFLOPs + l.Segment.Cost.AttentionFLOPs)
	}
	return work
}

// isPackedAlike reports whether weight i of segment a and weight k of segment b are packed in the
// same form, if their stored forms are equal. A recorded weight has a dtype of its own.
func isPackedAlike(a, b *graph.Segment, i, k int) bool {
	x, y := a.Recorded(), b.Recorded()
	if x == nil || y == nil {
		return x == y
	}
	v, w := x.Weights[i], y.Weights[k]
	v.Rows = w.Rows // they change only the work
	return v == w
}
