// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/stepcache"
	"github.com/distorch/distorch/agent/offload"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// ErrStopped is the error of a forward that was cancelled between segments.
var ErrStopped = errors.New("the forward was cancelled")

// Run is a stage at the dimensions of one request.
type Run struct {
	stage     *Stage
	dims      graph.Dims // the request's free dimensions; nil for a recorded graph
	request   *graph.Program
	program   *graph.Program // request, or its variant for the latest forward's past
	isClosed  atomic.Bool
	input     graph.Layout
	output    graph.Layout
	launches  []graph.Launch
	programs  []engine.Program
	constants stepcache.Constants
	cache     stepcache.Cache[cacheLayout]
	issued    atomic.Uint64 // the last event on the queue
	splits    *splitPlan    // nil until the first forward that may use the step cache
	share     float64       // Result.Share of a forward without the step cache
	graphKey  *graphKey     // under which the programs outlive the run; nil if creating the run failed
}

// NewRun specialises the stage for a request that fits its workload. The
// constants are computed here, once.
func (st *Stage) NewRun(ctx context.Context, dims graph.Dims) (*Run, error) {
	if st.cfg.Recorded != nil {
		return nil, errNeedsRecording
	}
	if p := st.cfg.Program; p.Model.HasCaches() { // the number of caches is the stage's, whatever the request says
		dims = withDim(dims, graph.CachesDim, p.Dims[graph.CachesDim])
	}
	key := newDimsKey(dims)
	compiled, isCached := st.idleGraphs.take(key)
	if !isCached {
		p, err := st.cfg.Program.Within(dims)
		if err != nil {
			return nil, err
		}
		compiled.program = p
	}
	r, err := st.newRun(ctx, compiled)
	if err != nil {
		return nil, err
	}
	r.dims, r.graphKey = dims, &key
	return r, nil
}

// newRun returns a run of a program that has the stage's weights. It compiles the stage's launches
// unless g has them.
func (st *Stage) newRun(ctx context.Context, g compiledGraph) (_ *Run, err error) {
	p := g.program
	r := &Run{stage: st, request: p, program: p, launches: g.launches, programs: g.programs, splits: g.splits, constants: stepcache.Constants{}, share: 1}
	defer func() {
		if err != nil {
			r.Close()
		}
	}()
	if r.programs == nil {
		if err := r.compile(ctx); err != nil {
			return nil, err
		}
	}
	if err := r.checkScratch(); err != nil {
		return nil, err
	}
	for _, l := range r.launches {
		for _, id := range l.Segment.Constants {
			if _, err := r.constants.Get(p, l.Segment.Values[id].Name, st); err != nil {
				return nil, err
			}
		}
	}
	if r.input, err = st.footprint().Input(p); err != nil {
		return nil, err
	}
	if r.output, err = st.footprint().Output(p); err != nil {
		return nil, err
	}
	return r, nil
}

// checkScratch returns an error if a program needs more scratch memory than the stage has.
func (r *Run) checkScratch() error {
	for _, p := range r.programs {
		if err := r.stage.checkScratch(p); err != nil {
			return err
		}
	}
	return nil
}

// compile fills r.launches and r.programs. After an error the latter holds those that Close must release.
func (r *Run) compile(ctx context.Context) (err error) {
	c := &r.stage.cfg
	if r.launches, err = r.program.Stage(c.FirstBlock, c.Blocks, c.Head, c.Tail); err != nil {
		return err
	}
	if r.launches = r.stage.withChoice(0, r.launches); c.Recorded != nil {
		return r.compileRecorded(ctx)
	}
	compiled := map[*graph.Segment]engine.Program{}
	for _, l := range r.launches {
		if compiled[l.Segment] == nil {
			if compiled[l.Segment], err = r.stage.session.Compile(ctx, l.Segment); err != nil {
				return err
			}
		}
		r.programs = append(r.programs, compiled[l.Segment])
	}
	return nil
}

// Upload is a new buffer of the device that holds bytes.
func (st *Stage) Upload(from []byte) (engine.Buffer, error) {
	n := tensor.Bytes(len(from))
	b, err := st.cfg.Keeper.Try(st.session.Buffer, n)
	if err != nil {
		return nil, err
	}
	if h := b.Host(); h != nil {
		copy(h, from)
		return b, nil
	}
	host, err := st.cfg.Keeper.Try(st.session.HostBuffer, n)
	if err != nil {
		b.Free()
		return nil, err
	}
	defer host.Free()
	copy(host.Host(), from)
	if err := st.session.Wait(context.Background(), st.session.Copy(b, 0, host, 0, n)); err != nil {
		b.Free()
		return nil, err
	}
	return b, nil
}

// Close frees the run's memory. It waits for segments that a cancelled forward left running, so
// that nothing reads the conditioning afterwards.
func (r *Run) Close() {
	r.stage.drain(&r.issued)
	r.cache.Free()
	r.constants.Free()
	r.releaseGraph()
	r.isClosed.Store(true)
}

// releaseGraph leaves the compiled graph to later runs, or frees it if it has no key.
func (r *Run) releaseGraph() {
	g := compiledGraph{program: r.program, launches: r.launches, programs: r.programs, splits: r.splits}
	if r.graphKey != nil {
		g.key = *r.graphKey
		r.stage.idleGraphs.put(g)
	} else {
		g.release()
	}
	r.programs, r.splits, r.graphKey = nil, nil, nil
}

// Program is the specialisation.
func (r *Run) Program() *graph.Program { return r.request }

// InputBytes returns the size of the stage's input.
func (r *Run) InputBytes() tensor.Bytes { return r.input.Bytes }

// OutputBytes returns the size of the stage's output.
func (r *Run) OutputBytes() tensor.Bytes { return r.output.Bytes }

// Output returns the layout of the stage's output.
func (r *Run) Output() graph.Layout { return r.output }

// Forward is one execution of the stage.
type Forward struct {
	Slot int
	// Conditioning is the first stage's in host memory, laid out as
	// graph.ConditioningLayout. It is read until Do returns without an error, or until the next Do or Close.
	Conditioning engine.Buffer
	// Digest identifies the conditioning. If it is zero, the conditioning's bytes are hashed.
	Digest [32]byte
	// Anew bypasses the step cache.
	Anew bool
	// Stop is asked before each segment; true ends the forward with ErrStopped.
	Stop func() bool
	// Tap sees the segment's values after each launch; may be nil. A value is
	// sure to be there only in a program made by graph.SpecialiseRetained.
	Tap func(l graph.Launch, value Value) error
}

func (f *Forward) isStopped() bool { return f.Stop != nil && f.Stop() }

// Value is the memory of a segment's value from its first element on, laid out
// with its Place's strides; nil where the host cannot see it.
type Value func(id graph.ValueID) []byte

// Result describes a completed forward.
type Result struct {
	Blocks  uint64 // executed
	Compute time.Duration
	Share   float64 // fraction of the forecast work done, given the step cache and the token partition
	Lost    []Lost  // members that failed during the forward
	Without []int   // members that had no tokens
	// Devices are the parts of the members or ranks. It is empty for a stage on one device.
	Devices []DeviceTime
	// Program is the run's program with the past that the forward read. It is nil for a model without caches.
	Program *graph.Program
}

// DeviceTime is one device's part of a forward.
type DeviceTime struct {
	Member  int
	Ended   time.Time     // on this process's clock
	Elapsed time.Duration // including Weights and Peers
	Weights time.Duration // waiting for offloaded weights
	Peers   time.Duration // waiting for other members
	Sending time.Duration // sending to other members
}

// Lost is a node that was to compute a part, and did not.
type Lost struct {
	Node string // id
	Why  string
}

// queueDepth is the number of segments queued behind the running one, so that the device never
// waits for the host.
const queueDepth = 2

// The blocks of a recorded UNet take a fast GPU about as long as their Python takes the worker, and vary
// in size. A deeper queue lets the worker get ahead during the long ones, as eager PyTorch does. The bound
// on its work keeps a cancellation fast.
const (
	maxQueueDepth  = 16
	maxQueuedFLOPs = 1e12
)

// isQueueFull reports whether a forward must wait before its next launch. queue ends with launch last.
func (r *Run) isQueueFull(queue []pending, last int) bool {
	n := len(queue)
	if r.stage.cfg.Recorded == nil || r.stage.work.deviceIO == nil || slices.ContainsFunc(queue, func(p pending) bool { return p.staged != nil }) {
		return n > queueDepth
	}
	return n > maxQueueDepth || n > queueDepth && workOf(r.launches[last+1-n:last+1]) > maxQueuedFLOPs
}

// pending is a segment on the compute queue.
type pending struct {
	event  engine.Event
	staged *offload.Staged // nil: its weights are resident
}

// Do runs one forward: from the slot's input to the slot's output. When ctx
// ends the caller is released at once; the segments that are on the queue end
// by themselves, and the next call waits for them. After any other error none
// runs any more.
func (r *Run) Do(ctx context.Context, f Forward) (res Result, err error) {
	st := r.stage
	if !st.rewind() {
		return res, errIdle
	}
	began := stopwatch.Start()
	if st.work.states != nil {
		res, err = r.forwardWithState(ctx, f)
	} else {
		res, err = r.forwardWithStepCache(ctx, f)
	}
	res.Compute = began.Elapsed()
	return res, err
}

// forwardWithStepCache runs a forward, and repeats it without the step cache if that is evicted midway.
func (r *Run) forwardWithStepCache(ctx context.Context, f Forward) (Result, error) {
	res, err := r.forward(ctx, f, r.cacheFor(ctx, f))
	if errors.Is(err, errCacheEvicted) {
		return r.forward(ctx, f, nil)
	}
	return res, err
}

// forward runs all launches with step-cache entry k, which may be nil.
func (r *Run) forward(ctx context.Context, f Forward, k *cacheEntry) (res Result, err error) {
	st := r.stage
	defer func() {
		if k != nil {
			k.Filled = err == nil
		}
		if err == nil {
			return
		}
		if ctx.Err() == nil && st.session.Wait(context.Background(), engine.Event(r.issued.Load())) != nil {
			st.recoverRing()
		}
		st.rewind()
	}()
	last := r.copyInputs(f)
	env := r.bindInputs(f)
	var queue []pending
	for i := range r.launches {
		if f.isStopped() {
			return res, ErrStopped
		}
		if ctx.Err() != nil {
			return res, context.Cause(ctx)
		}
		p, bound, err := r.issue(ctx, i, env, k, last)
		if err != nil {
			return res, err
		}
		last = p.event
		queue = append(queue, p)
		for r.isQueueFull(queue, i) || f.Tap != nil && len(queue) > 0 {
			if err := st.waitFor(ctx, queue[0]); err != nil {
				return res, err
			}
			queue = queue[1:]
		}
		if f.Tap != nil {
			if err := r.tap(ctx, f, i, bound); err != nil {
				return res, err
			}
		}
		if r.launches[i].Block >= 0 {
			res.Blocks++
		}
	}
	for _, p := range queue {
		if err := st.waitFor(ctx, p); err != nil {
			return res, err
		}
	}
	if res.Share = r.share; k != nil && k.Filled {
		res.Share = k.Layout.share
	}
	return res, r.writeOutput(ctx, f, env, last)
}

// waitFor waits for a segment. If prefetching its weights failed, the error names the block and
// its tier.
func (st *Stage) waitFor(ctx context.Context, p pending) error {
	session := st.session
	err := session.Wait(ctx, p.event)
	if err == nil || ctx.Err() != nil || p.staged == nil {
		return err
	}
	if copied := session.Wait(ctx, p.staged.Ready); copied != nil {
		return p.staged.Block.Fail(session.Device().ID, copied)
	}
	return err
}

// bindInputs returns the places of a forward's input, conditioning, constants and output.
func (r *Run) bindInputs(f Forward) stepcache.Bindings {
	input, conditioning, output := r.stage.Inputs[f.Slot], f.Conditioning, r.stage.Outputs[f.Slot]
	if n := r.stage.work.deviceIO; n != nil {
		input, conditioning, output = n.input, n.conditioning, n.output
	}
	env := stepcache.Bindings{outputKey: {Buffer: output}}
	env.Bind(r.input, input)
	if r.stage.cfg.Head {
		env.Bind(graph.ConditioningLayout(r.program), conditioning)
	}
	for name, b := range r.constants {
		env[name] = engine.Binding{Name: name, Buffer: b}
	}
	return env
}

// copyInputs copies a forward's inputs to a device with its own memory.
func (r *Run) copyInputs(f Forward) (e engine.Event) {
	st := r.stage
	if st.work.deviceIO == nil {
		return 0
	}
	e = st.session.Copy(st.work.deviceIO.input, 0, st.Inputs[f.Slot], 0, r.input.Bytes)
	r.recordEvent(e)
	if st.cfg.Head && f.Conditioning != nil {
		e = st.session.Copy(st.work.deviceIO.conditioning, 0, f.Conditioning, 0, graph.ConditioningLayout(r.program).Bytes, e)
		r.recordEvent(e)
	}
	return e
}

// outputKey is where the environment keeps the output region; no value has
// this name.
const outputKey = ""

// tap shows the values of launch i, brought to the host where it cannot see them.
func (r *Run) tap(ctx context.Context, f Forward, i int, bound []engine.Binding) error {
	seg := r.launches[i].Segment
	var failed error
	err := f.Tap(r.launches[i], func(id graph.ValueID) []byte {
		at := seg.Values[id].Place
		from := engine.Binding{Buffer: r.stage.work.scratch}
		switch at.Space {
		case graph.SpaceInput:
			from = bound[at.Index]
		case graph.SpaceConstant:
			from = bound[len(seg.Inputs)+at.Index]
		case graph.SpaceOutput:
			from = bound[len(seg.Inputs)+len(seg.Constants)+at.Index]
		}
		if host := from.Buffer.Host(); host != nil {
			return host[from.Offset+at.Offset:]
		}
		host, err := r.stage.download(ctx, from.Buffer, from.Offset+at.Offset, extent(&seg.Values[id]))
		failed = errors.Join(failed, err)
		return host
	})
	return errors.Join(err, failed)
}

// extent is the bytes from a value's first element to the end of its last.
func extent(v *graph.Tensor) tensor.Bytes {
	last := int64(0)
	for d, n := range v.Shape {
		if n == 0 {
			return 0
		}
		stride := int64(1)
		if d < len(v.Place.Strides) {
			stride = v.Place.Strides[d]
		}
		last += (n - 1) * stride
	}
	return tensor.Bytes((last + 1) * int64(v.DType.Size()))
}

// download is a copy of the device's bytes.
func (st *Stage) download(ctx context.Context, from engine.Buffer, at, n tensor.Bytes) ([]byte, error) {
	host, err := st.session.HostBuffer(n)
	if err != nil {
		return nil, err
	}
	defer host.Free()
	if err := st.session.Wait(context.WithoutCancel(ctx), st.session.Copy(host, 0, from, at, n)); err != nil {
		return nil, err
	}
	return slices.Clone(host.Host()), nil
}

// issue queues launch i, records where its outputs are, and returns its bindings.
func (r *Run) issue(ctx context.Context, i int, env stepcache.Bindings, k *cacheEntry, before engine.Event) (p pending, bindings []engine.Binding, err error) {
	seg := r.launches[i].Segment
	for n, c := range r.launches[i].Caches {
		env[seg.Values[c.Past].Name] = r.cacheBinding(i, n, c.Past)
	}
	for _, ids := range [][]graph.ValueID{seg.Inputs, seg.Constants} {
		for _, id := range ids {
			b, ok := env[seg.Values[id].Name]
			if !ok || b.Buffer == nil {
				return p, nil, fmt.Errorf("segment %s: nothing made its input %s", seg.Name, seg.Values[id].Name)
			}
			bindings = append(bindings, b)
		}
	}
	made := r.outputs(i, env)
	for n, c := range r.launches[i].Caches {
		made = append(made, r.cacheBinding(i, n, c.All))
	}
	for n, id := range seg.Outputs {
		bindings = append(bindings, engine.Binding{Name: seg.Values[id].Name, Buffer: made[n].Buffer, Offset: made[n].Offset})
	}
	if p, err = r.launch(ctx, i, bindings, k, before); err != nil {
		return p, nil, err
	}
	for _, b := range made {
		env[b.Name] = b
	}
	return p, bindings, nil
}

// launch puts launch i on the queue. Blocks do not change their place meanwhile.
func (r *Run) launch(ctx context.Context, i int, bindings []engine.Binding, k *cacheEntry, before engine.Event) (p pending, err error) {
	st := r.stage
	st.mu.Lock()
	defer st.mu.Unlock()
	kept, err := usesCache(k, i)
	if err != nil {
		return p, err
	}
	weights, staged, err := st.weightsOf(ctx, i)
	if err != nil {
		return p, err
	}
	p.staged = staged
	after := []engine.Event{before}
	if staged != nil {
		after = append(after, staged.Ready)
	}
	if kept {
		p.event = r.runSplit(k, i, weights, bindings, after)
	} else {
		p.event = st.session.Run(r.programs[i], weights, 0, st.work.scratch, bindings, after...)
	}
	if staged != nil {
		st.staging.ring.Used(p.event, before)
	}
	r.recordEvent(p.event)
	st.next = i + 1
	return p, nil
}

// recordEvent remembers the last event that was issued.
func (r *Run) recordEvent(e engine.Event) {
	if e == 0 {
		return // nothing was
	}
	r.issued.Store(uint64(e))
	r.stage.issued.Store(uint64(e))
}

// outputs assigns buffers to the outputs of launch i. State alternates between two buffers,
// pass-through values have their own, and the last launch writes to the slot's output.
func (r *Run) outputs(i int, env stepcache.Bindings) []engine.Binding {
	l := r.launches[i]
	var out []engine.Binding
	if i == len(r.launches)-1 {
		for k, v := range l.State {
			out = append(out, engine.Binding{Name: v.Name, Buffer: env[outputKey].Buffer, Offset: r.output.Values[k].Place.Offset})
		}
		return out
	}
	travel := map[string]tensor.Bytes{}
	if l.Run < 0 {
		for _, v := range layoutOf(r.program.Travel).Values {
			travel[v.Name] = v.Place.Offset
		}
	}
	for _, v := range layoutOf(l.State).Values {
		if at, ok := travel[v.Name]; ok {
			out = append(out, engine.Binding{Name: v.Name, Buffer: r.stage.work.travel, Offset: at})
			continue
		}
		out = append(out, engine.Binding{Name: v.Name, Buffer: r.stage.work.state[i%2], Offset: v.Place.Offset})
	}
	return out
}

// writeOutput appends the pass-through values to the outgoing state and copies the result to the
// host.
func (r *Run) writeOutput(ctx context.Context, f Forward, env stepcache.Bindings, after engine.Event) error {
	st, out := r.stage, env[outputKey].Buffer
	travel := map[string]bool{}
	if !st.cfg.Tail {
		for _, v := range r.program.Travel {
			travel[v.Name] = true
		}
	}
	for _, v := range r.output.Values {
		from := env[v.Name]
		if !travel[v.Name] || from.Buffer == out {
			continue
		}
		after = st.session.Copy(out, v.Place.Offset, from.Buffer, from.Offset, v.Bytes, after)
		r.recordEvent(after)
	}
	if st.work.deviceIO != nil {
		after = st.session.Copy(st.Outputs[f.Slot], 0, out, 0, r.output.Bytes, after)
		r.recordEvent(after)
	}
	return st.session.Wait(ctx, after)
}

// Program is the model at the workload that the stage is made for.
func (st *Stage) Program() *graph.Program { return st.cfg.Program }

// Request turns a request's words (width, height, …) into dimensions that fit
// the workload.
func (st *Stage) Request(words map[string]int64) (graph.Dims, error) {
	dims, err := st.cfg.Program.Model.RequestRun(words)
	if err != nil {
		return nil, err
	}
	if st.cfg.Program.Model.Within(dims, st.cfg.Program.Dims) != nil { // it may still fit the memory
		_, err = st.cfg.Program.Within(dims)
	}
	return dims, err
}
