// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/cut"
)

const (
	// maxPartLosses is how many workers one part may lose before its prompt fails.
	maxPartLosses = 3
	// liveObjectError is the type of the exception by which sendClass refuses a value.
	liveObjectError = "DistorchLiveObject"
)

// cutRun is one split prompt. Only the goroutine of Run uses it. Each part has a goroutine of its own.
type cutRun struct {
	*cutLease
	pool   *Pool
	frames *frameMerger
	spool  *valueSpool

	pending []*cut.Part // not started, in dependency order
	active  int         // parts that run or wait for a worker
	done    chan *partRun
	losses  map[*cut.Part]int
	warm    []string // workers that have run a part

	values  map[cut.Value]*spooledValue
	outputs []string // that have not run
	live    map[cut.Value]bool

	refused *partRun // has reported a live object: the rest is partitioned again
	failed  *partRun // ends the prompt
	last    *partRun // has succeeded most recently
}

// Run implements comfy.Lease.
func (c *cutLease) Run(ctx context.Context, sink comfy.Sink) error {
	p := c.plan.pool
	r := &cutRun{
		cutLease: c, pool: p, frames: newFrameMerger(sink), spool: &valueSpool{dir: p.cfg.Dir, limit: p.cfg.Storage},
		done: make(chan *partRun), losses: map[*cut.Part]int{}, values: map[cut.Value]*spooledValue{},
		outputs: slices.Clone(c.plan.demand.Outputs), live: map[cut.Value]bool{},
	}
	defer r.spool.close()
	r.runParts(ctx, c.plan.parts)
	for r.refused != nil && r.failed == nil && ctx.Err() == nil {
		parts, err := r.partitionAgain()
		if err != nil {
			return err
		}
		r.runParts(ctx, parts)
	}
	switch {
	case r.failed == nil && r.refused == nil && len(r.pending) == 0:
		r.frames.finish(r.last)
		return nil
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case r.failed == nil:
		return comfy.ErrInterrupted
	}
	r.frames.finish(r.failed)
	return r.failed.err
}

// runParts runs parts until all have finished or one cannot.
func (r *cutRun) runParts(ctx context.Context, parts []cut.Part) {
	r.pending, r.refused = nil, nil
	for i := range parts {
		r.pending = append(r.pending, &parts[i])
	}
	waiting, stopWaiting := context.WithCancel(r.stopped)
	defer stopWaiting()
	defer context.AfterFunc(ctx, stopWaiting)()
	if held := r.swapHeld(nil); !r.startReady(ctx, waiting, held) && held != nil {
		held.Release()
	}
	for r.active > 0 {
		part := <-r.done
		r.active--
		r.record(part)
		if r.refused != nil {
			stopWaiting()
		}
		// The next parts queue up before the release, or the dispatcher would take the worker.
		r.startReady(ctx, waiting, nil)
		if r.active == 0 {
			r.swapHeld(part.lease) // the client hears of this prompt's end before the worker starts another
		} else if part.lease != nil {
			part.lease.Release()
		}
	}
}

// startReady starts the pending parts whose values have arrived, unless waiting has ended.
// It reports whether one of them took the held lease.
func (r *cutRun) startReady(ctx, waiting context.Context, held *lease) (isTaken bool) {
	r.pending = slices.DeleteFunc(r.pending, func(part *cut.Part) bool {
		if waiting.Err() != nil || slices.ContainsFunc(part.Receives, func(c cut.Crossing) bool { return r.values[c.From] == nil }) {
			return false
		}
		wp := &waitingPart{planner: r.plan.planner, part: part, warm: slices.Clone(r.warm), granted: make(chan *lease, 1)}
		if wp.request(held) {
			held, isTaken = nil, true
		}
		run := &partRun{Part: part, planner: r.plan.planner, spool: r.spool, frames: r.frames, inputs: maps.Clone(r.values)}
		r.active++
		go func() {
			if run.lease, run.err = wp.await(waiting); run.err == nil {
				run.err = run.execute(ctx, r.stopped)
			}
			r.done <- run
		}()
		return true
	})
	return isTaken
}

// record handles the result of a part.
func (r *cutRun) record(part *partRun) {
	failure, _ := errors.AsType[*comfy.PromptError](part.err)
	switch {
	case part.err == nil:
		maps.Copy(r.values, part.sent)
		r.outputs = slices.DeleteFunc(r.outputs, func(id string) bool { return slices.Contains(part.Outputs, id) })
		r.warm, r.last = append(r.warm, part.lease.Worker()), part
		return
	case part.lease == nil && errors.Is(part.err, comfy.ErrInterrupted): // it never started
		r.pending = append(r.pending, part.Part)
		return
	case errors.Is(part.err, errModelsDiffer): // the whole prompt waits in the queue
	case part.lease != nil && errors.Is(part.err, comfy.ErrWorkerFault):
		r.pending = append(r.pending, part.Part)
		return
	case part.lease != nil && errors.Is(part.err, comfy.ErrWorkerLost):
		if r.losses[part.Part]++; r.losses[part.Part] < maxPartLosses {
			r.pending = append(r.pending, part.Part)
			return
		}
		id := part.Nodes[len(part.Nodes)-1]
		part.err = &comfy.PromptError{Node: id, NodeType: r.plan.graph.nodes[id].class, Type: "WorkerLost", Message: fmt.Sprintf(
			"%d workers were lost while they ran this part of the prompt, the last of them %s; see their logs", maxPartLosses, part.lease.Worker())}
	case failure != nil && strings.HasSuffix(failure.Type, liveObjectError):
		if v, ok := part.sends[failure.Node]; ok {
			r.live[v], r.refused = true, part
			r.suspect(v)
			return
		}
	}
	if failure != nil {
		failure.Node, failure.NodeType = part.clientNode(failure.Node, failure.NodeType)
	}
	if r.failed == nil {
		r.failed = part
	}
	r.stopParts()
}

// suspect remembers a live object for later prompts.
func (r *cutRun) suspect(v cut.Value) {
	p := r.pool
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.cuts.suspected == nil || len(p.cuts.suspected) >= maxSuspected {
		p.cuts.suspected = map[cut.Signature]bool{}
	}
	for _, part := range r.plan.parts {
		for _, c := range part.Receives {
			if c.From == v {
				p.cuts.suspected[c.Signature] = true
			}
		}
	}
}

// partitionAgain partitions the rest of the prompt around the live objects that workers have reported.
func (r *cutRun) partitionAgain() ([]cut.Part, error) {
	r.pool.mu.Lock()
	defer r.pool.mu.Unlock()
	problem := r.plan.problem(r.pool.liveWorkersLocked())
	problem.Outputs, problem.Live, problem.Available = r.outputs, r.live, map[cut.Value]bool{}
	for v := range r.values {
		problem.Available[v] = true
	}
	parts, err := cut.Partition(problem)
	if err == nil {
		r.plan.parts = parts
		return parts, nil
	}
	conflict, ok := errors.AsType[*cut.LinkError](err)
	if !ok { // the workers have changed since the first partition
		return nil, fmt.Errorf("%w: %w", comfy.ErrWorkerFault, err)
	}
	reported, _ := errors.AsType[*comfy.PromptError](r.refused.err)
	return nil, &comfy.PromptError{
		Node: conflict.To.ID, NodeType: conflict.To.Class, Type: liveObjectError,
		Message: fmt.Sprintf("%v. Worker %s reported: %s", err, r.refused.lease.Worker(), strings.TrimSpace(reported.Message)),
	}
}

// partRun is one attempt at one part. Its goroutine owns it until it is sent to cutRun.done.
type partRun struct {
	*cut.Part
	planner *planner
	spool   *valueSpool
	frames  *frameMerger
	inputs  map[cut.Value]*spooledValue

	lease    *lease               // nil if the part got no worker
	sends    map[string]cut.Value // by the id of the added sendClass node
	added    map[string]string    // by the id of an added node: the client's node that it serves
	reported map[cut.Value]file   // the worker's files of the values
	sent     map[cut.Value]*spooledValue
	end      *comfy.Message // the worker's last frame, or nil
	err      error

	executing *comfy.Message // its last "executing" message, or nil
}

// execute uploads the part's inputs, runs it and downloads its values. It interrupts the worker when stopped ends.
func (r *partRun) execute(ctx, stopped context.Context) error {
	l := r.lease
	if stopped.Err() != nil {
		return comfy.ErrInterrupted
	}
	defer context.AfterFunc(stopped, l.Interrupt)()
	files := map[cut.Value]string{}
	for _, c := range r.Receives {
		if _, isUploaded := files[c.From]; isUploaded {
			continue
		}
		names, err := r.inputs[c.From].upload(ctx, l, maxPieceBytes)
		if err != nil {
			return r.transferError(ctx, c.From, err)
		}
		files[c.From] = names
	}
	prompt := r.prompt(files)
	l.pool.mu.Lock()
	l.prompt, l.whole = prompt, r.planner.demand.Prompt
	l.pool.mu.Unlock()
	l.worker.log.Debug("running a part of a prompt", "prompt_id", prompt.ID, "nodes", r.Nodes)
	if err := l.Run(ctx, r); err != nil {
		return err
	}
	r.sent = map[cut.Value]*spooledValue{}
	for _, v := range r.Sends {
		r.sent[v] = &spooledValue{} // stays empty if an ExecutionBlocker kept the node from running
		if f, ok := r.reported[v]; ok {
			var err error
			if r.sent[v], err = r.spool.download(ctx, l, f); err != nil {
				return r.transferError(ctx, v, err)
			}
		}
	}
	return nil
}

// prompt returns the part as a prompt. files are the received values on the worker.
func (r *partRun) prompt(files map[cut.Value]string) *comfy.Prompt {
	whole, client := r.planner.graph, r.planner.demand.Prompt
	g := graph{nodes: map[string]node{}}
	for _, id := range whole.ids {
		if slices.Contains(r.Nodes, id) || slices.Contains(r.Resident, id) && slices.Contains(r.Workers, r.lease.Worker()) {
			g.ids, g.nodes[id] = append(g.ids, id), whole.nodes[id]
		}
	}
	r.sends, r.added, r.reported = map[string]cut.Value{}, map[string]string{}, map[cut.Value]file{}
	add := func(class, serves string, inputs *object) string {
		id := "distorch_" + strconv.Itoa(len(r.added))
		for whole.nodes[id].class != "" {
			id += "_"
		}
		g.ids, g.nodes[id], r.added[id] = append(g.ids, id), node{class: class, inputs: inputs}, serves
		return id
	}
	receivers := map[cut.Value]string{}
	for _, c := range r.Receives {
		if receivers[c.From] == "" {
			receivers[c.From] = add(receiveClass, c.To, objectOf(field("file", quote(files[c.From]))))
		}
		n := g.nodes[c.To]
		n.inputs = n.inputs.With(c.Input, linkTo(cut.Value{Node: receivers[c.From]}))
		g.nodes[c.To] = n
	}
	targets := slices.Clone(r.Outputs)
	for _, v := range r.Sends {
		id := add(sendClass, v.Node, objectOf(field("value", linkTo(v)), field("key", quote(rand.Text()))))
		r.sends[id], targets = v, append(targets, id)
	}
	return &comfy.Prompt{
		ID: client.ID, Graph: g.encode(), Outputs: targets, ExtraData: client.ExtraData,
		Owner: client.Owner, Bindings: client.Bindings, IsBound: client.IsBound, Handled: client.Handled,
	}
}

func linkTo(v cut.Value) []byte { return fmt.Appendf(nil, "[%s,%d]", quote(v.Node), v.Slot) }

// clientNode returns the client's node and class for a node of the part.
func (r *partRun) clientNode(id, class string) (string, string) {
	id = cmp.Or(r.added[id], id)
	return id, cmp.Or(r.planner.graph.nodes[id].class, class)
}
