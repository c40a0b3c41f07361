// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package copier copies the models that clients use or request to the nodes that could help with them.
//
// Only the coordinator imports it, and the leader runs it.
// Package copyplan decides, and each copy is one Fetch call to the receiving agent.
// Cancelling the call stops the copy, and its pieces stay on the agent's disk. A new leader continues a
// copy at the model's next use.
package copier

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/copyplan"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/plaintext"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
)

const (
	// recordInterval is the time between two records of a copy's progress.
	recordInterval = 5 * time.Second
	// progressTimeout ends the copy to an unresponsive agent, which would occupy its source for ever.
	progressTimeout = 2 * time.Minute
)

// Config configures a Copier.
type Config struct {
	State *clusterstate.Follower
	// Fetch has an agent copy a model.
	Fetch func(ctx context.Context, address, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error
	// Record writes the record of a copy, or deletes it for nil.
	Record func(context.Context, store.NodeOf, *pb.BackgroundCopy) error
	// EndRequest deletes the record of a client's request.
	EndRequest func(context.Context, store.NodeOf) error
	Log        *slog.Logger
}

// Copier runs the background copies of one term of leadership. The goroutine of Run owns its state.
type Copier struct {
	cfg     Config
	uses    map[string]entryUse // by cache entry
	held    map[copyplan.Transfer]int64
	jobs    map[copyplan.Transfer]*job
	reports chan report
	calls   sync.WaitGroup
}

// job is a copy that runs, or has ended and may be repeated.
type job struct {
	copyplan.Transfer
	content string
	kept    int                // length of copyplan.Copy.Keep in the latest attempt
	cancel  context.CancelFunc // nil once it has ended
	record  *pb.BackgroundCopy // nil after a success
	retry   backoff.Retry
	retryAt time.Time
}

// report is a job's progress, or its end if progress is nil.
type report struct {
	job      *job
	progress *pb.WeightsCopy
	err      error
}

// New returns a copier that knows of no use yet.
func New(cfg Config) *Copier {
	return &Copier{cfg: cfg, uses: map[string]entryUse{}, held: map[copyplan.Transfer]int64{}, jobs: map[copyplan.Transfer]*job{}, reports: make(chan report)}
}

// Run starts and stops copies until ctx ends.
func (c *Copier) Run(ctx context.Context) {
	defer c.calls.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for ctx.Err() == nil {
		st, changed, err := c.cfg.State.Wait(ctx)
		if err != nil {
			return
		}
		c.reconcile(ctx, st)
		c.writeRecords(ctx, st)
		c.endRequests(ctx, st)
		var tick <-chan time.Time
		if len(c.jobs)+len(st.Copies)+len(st.CopyRequests) > 0 {
			tick = time.After(recordInterval)
		}
		select {
		case r := <-c.reports:
			c.applyReport(st, r)
		case <-changed:
		case <-tick:
		case <-ctx.Done():
		}
	}
}

// reconcile makes the running jobs match the decision for a state.
func (c *Copier) reconcile(ctx context.Context, st *store.State) {
	run, missing := copyplan.Decide(c.buildInput(st))
	for t, j := range c.jobs {
		isInterrupted := j.cancel != nil && !slices.ContainsFunc(run, func(r copyplan.Copy) bool { return r.Transfer == t })
		if !missing[t] || isInterrupted || j.content != originalContent(st, t.File) {
			if delete(c.jobs, t); j.cancel != nil {
				j.cancel()
			}
		}
	}
	for _, r := range run {
		if j := c.jobs[r.Transfer]; j == nil || j.cancel == nil {
			c.startJob(ctx, st, r)
		}
	}
}

// buildInput records the uses and holders of a state, and returns the input of the decision.
func (c *Copier) buildInput(st *store.State) copyplan.Input {
	c.observeUses(st)
	in := copyplan.Input{
		Models: append(c.models(st), requestedModels(st)...), Files: map[string]copyplan.File{}, Held: c.held,
		Running: map[copyplan.Transfer]bool{}, Delayed: map[copyplan.Transfer]int{},
	}
	for _, m := range in.Models {
		for _, id := range m.Files {
			in.Files[id] = describeFile(st, id)
			for _, node := range in.Files[id].Holders {
				c.held[copyplan.Transfer{File: id, Node: node}] = st.Revision
			}
		}
	}
	maps.DeleteFunc(c.held, func(t copyplan.Transfer, _ int64) bool { _, isUsed := in.Files[t.File]; return !isUsed })
	for t, j := range c.jobs {
		if j.cancel != nil {
			in.Running[t] = true
		} else if time.Now().Before(j.retryAt) {
			in.Delayed[t] = j.kept
		}
	}
	return in
}

// startJob begins a copy, or its next attempt.
func (c *Copier) startJob(ctx context.Context, st *store.State, r copyplan.Copy) {
	j := c.jobs[r.Transfer]
	if j == nil { // a retry keeps its error until it makes progress
		j = &job{
			Transfer: r.Transfer, content: originalContent(st, r.File), retry: backoff.Retry{First: backoff.First, Max: backoff.Max},
			record: &pb.BackgroundCopy{Copy: &pb.WeightsCopy{TotalBytes: st.Models[r.File].Value.GetFileBytes()}},
		}
		c.jobs[r.Transfer] = j
	}
	j.kept = len(r.Keep)
	ctx, j.cancel = context.WithCancel(ctx)
	req := &pb.FetchRequest{Model: r.File, Background: true, Content: j.content, Keep: append(operatorFiles(st), r.Keep...)}
	send := func(progress *pb.WeightsCopy, err error) {
		select {
		case c.reports <- report{j, progress, err}:
		case <-ctx.Done():
		}
	}
	c.calls.Go(func() { send(nil, c.fetch(ctx, st.Nodes[r.Node].Value, req, func(p *pb.WeightsCopy) { send(p, nil) })) })
}

// fetch runs one copy, and passes its progress on once per recordInterval.
func (c *Copier) fetch(ctx context.Context, n *pb.NodeRecord, req *pb.FetchRequest, progress func(*pb.WeightsCopy)) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	timeout := time.AfterFunc(progressTimeout, func() { cancel(errors.New("the node does not answer")) })
	defer timeout.Stop()
	due := time.Now().Add(recordInterval / 2)
	err := c.cfg.Fetch(ctx, n.GetAddress(), n.GetId(), req, func(p *pb.FetchProgress) error {
		if p.GetError() != "" {
			return errors.New(p.GetError())
		}
		if timeout.Reset(progressTimeout); p.GetCopy() != nil && time.Now().After(due) {
			due = time.Now().Add(recordInterval)
			progress(p.GetCopy())
		}
		return nil
	})
	return cmp.Or(context.Cause(ctx), err)
}

// applyReport records a job's progress or end. A job that has succeeded is delayed too, because its
// holder record may arrive later.
func (c *Copier) applyReport(st *store.State, r report) {
	j := r.job
	if c.jobs[j.Transfer] != j {
		return
	}
	if r.progress != nil {
		j.record = &pb.BackgroundCopy{Copy: r.progress}
		return
	}
	j.cancel()
	previous := j.record
	j.cancel, j.record, j.retryAt = nil, nil, time.Now().Add(j.retry.Next())
	if status.Code(r.err) == codes.Aborted { // an operator has deleted it
		c.held[j.Transfer] = st.Revision
	} else if r.err != nil {
		j.record = &pb.BackgroundCopy{Error: plaintext.Truncate(transport.Reason(r.err), clusterstate.MaxMessage, "…")}
		if previous.GetError() == "" {
			c.cfg.Log.Warn("cannot copy a model in the background; retrying later",
				"model", st.Models[j.File].Value.GetName(), "node", clusterstate.NodeName(st, j.Node), "error", j.record.Error)
		}
	}
}

// writeRecords makes the stored records match the jobs. The next round repeats a failed write.
func (c *Copier) writeRecords(ctx context.Context, st *store.State) {
	wanted := map[store.NodeOf]*pb.BackgroundCopy{}
	for key := range st.Copies {
		wanted[key] = nil
	}
	for t, j := range c.jobs {
		wanted[store.NodeOf{Of: t.File, Node: t.Node}] = j.record
	}
	for key, record := range wanted {
		if proto.Equal(record, st.Copies[key].Value) {
			continue
		}
		if err := c.cfg.Record(ctx, key, record); err != nil {
			c.cfg.Log.Debug("cannot record a background copy", "error", err)
			return
		}
	}
}
