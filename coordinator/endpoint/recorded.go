// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"sync"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// RecordedGraph is a graph that a client has recorded. It caches its bindings to the block tables
// of plans, and is safe for concurrent use.
type RecordedGraph struct {
	Graph *recording.Graph

	text     []byte                // JSON
	digest   string                // of text
	products map[tensor.DType]bool // caches Graph.ProductDTypes

	mu       sync.Mutex
	bindings map[string]*binding // by table, dtype and kept inputs
}

// binding is a graph that is bound to one block table.
type binding struct {
	bound   *recording.Bound
	layouts *layouts
}

// maxBindings limits the bindings of a graph. They are cleared when the limit is reached.
const maxBindings = 4

// ParseGraph parses and checks the JSON of a recorded graph, which must not be modified
// afterwards. An invalid graph gives an *InputError.
func ParseGraph(text []byte) (*RecordedGraph, error) {
	g, err := recording.Parse(text)
	if err != nil {
		return nil, &InputError{err}
	}
	sum := sha256.Sum256(text)
	return &RecordedGraph{Graph: g, text: text, digest: hex.EncodeToString(sum[:]), products: g.ProductDTypes(), bindings: map[string]*binding{}}, nil
}

// Recording selects the computation of a forward on a recorded deployment, as dimensions do on a
// hand-written one.
type Recording struct {
	Graph *RecordedGraph
	Kept  []int // ascending indices of the inputs that come as conditioning
}

// Key identifies the graph and its kept inputs. It is empty for a nil Recording.
func (r *Recording) Key() string {
	if r == nil {
		return ""
	}
	return fmt.Sprint(r.Graph.digest, r.Kept)
}

// Proto returns the recording as stages and other coordinators receive it, or nil for a nil
// Recording.
func (r *Recording) Proto() *pb.Recording {
	if r == nil {
		return nil
	}
	out := &pb.Recording{Graph: r.Graph.text}
	for _, k := range r.Kept {
		out.Kept = append(out.Kept, uint32(k))
	}
	return out
}

// parseRecording is the inverse of Recording.Proto.
func parseRecording(p *pb.Recording) (r *Recording, err error) {
	if p == nil {
		return r, nil
	}
	r = &Recording{}
	for _, k := range p.Kept {
		r.Kept = append(r.Kept, int(k))
	}
	r.Graph, err = ParseGraph(p.Graph)
	return r, err
}

// Bind returns the recording's program on a deployment. It returns an *InputError if the
// deployment cannot run the graph. IsUnplaced tells whether another deployment could.
func (r *Recording) Bind(d Deployment) (*recording.Bound, error) {
	b, err := r.bind(d)
	if err != nil {
		return nil, &InputError{err}
	}
	return b.bound, nil
}

func (r *Recording) bind(d Deployment) (*binding, error) {
	if d.Recorded == nil {
		return nil, fmt.Errorf("deployment %s runs a hand-written graph: %w", d.Plan.Deployment, recording.ErrUnplaced)
	}
	key := fmt.Sprint(d.Recorded.Digest(), " ", d.Plan.Dtype, r.Kept) // a spec gets its next table before the epoch changes
	g := r.Graph
	g.mu.Lock()
	defer g.mu.Unlock()
	if b := g.bindings[key]; b != nil {
		return b, nil
	}
	compute, err := computeDType(d.Plan)
	if err != nil {
		return nil, err
	}
	b := &binding{}
	if b.bound, err = d.Recorded.Bind(g.Graph, r.Kept, compute); err != nil {
		return nil, fmt.Errorf("deployment %s: %w", d.Plan.Deployment, err)
	}
	if b.layouts, err = programLayouts(b.bound.Program); err != nil {
		return nil, err
	}
	if len(g.bindings) >= maxBindings {
		clear(g.bindings)
	}
	g.bindings[key] = b
	return b, nil
}

// IsUnplaced reports whether an error, local or received over gRPC, means that a graph needs other
// weights or more memory than its deployment has.
func IsUnplaced(err error) bool {
	return causeOf(err).GetCode() == pb.ErrorCause_UNPLACED
}

// CheckHandWritten returns an *InputError if the deployment runs only recorded graphs.
func (d Deployment) CheckHandWritten() error {
	if d.Recorded == nil {
		return nil
	}
	return &InputError{fmt.Errorf("deployment %s is a recorded model, which only ComfyUI can run; use a distorch loader node in a workflow", d.Plan.GetDeployment())}
}

// layoutsOf returns the layouts of a forward on a deployment.
func (s *Server) layoutsOf(d Deployment, f *Forward) (*layouts, error) {
	if f.Recording != nil {
		b, err := f.Recording.bind(d)
		if err != nil {
			return nil, err
		}
		return b.layouts, nil
	}
	if err := d.CheckHandWritten(); err != nil {
		return nil, err
	}
	return s.layouts.get(d, f.Dims)
}

// largestLayouts returns the layouts of the largest forward that a deployment has memory for.
func (s *Server) largestLayouts(d Deployment) (*layouts, error) {
	if d.Recorded == nil {
		return s.layouts.get(d, d.Plan.Workload.GetDims())
	}
	compute, err := computeDType(d.Plan)
	if err != nil {
		return nil, err
	}
	p, err := graph.Specialise(d.Recorded.Model(), graph.Dims{}, compute)
	if err != nil {
		return nil, err
	}
	return programLayouts(p)
}

// A client may send another graph or other kept inputs in every step. These limits bound the
// memory that this takes.
const (
	// maxRecordedRuns limits the recorded graphs that are announced to the stages of a pipeline, and
	// those that another coordinator has opened for one run.
	maxRecordedRuns = 24
	// maxKeptBytes limits the kept inputs at the first stage of a pipeline. Forwards in flight may
	// exceed it.
	maxKeptBytes tensor.Bytes = 512 << 20
)

// isFull reports whether the run has no room for another conditioning.
func (st *stageRun) isFull() bool {
	n := len(st.digests)
	return n >= maxConditionings || st.recording != nil && n >= 2 && tensor.Bytes(n+1)*st.conditioningBytes > maxKeptBytes/2
}

// trimRecordedRuns ends the least recently used idle runs, except current, until the pipeline is
// within the limits for recorded graphs.
func (p *pipeline) trimRecordedRuns(current *stageRun) {
	for {
		kept := tensor.Bytes(0)
		for _, st := range p.runs {
			kept += tensor.Bytes(len(st.digests)) * st.conditioningBytes
		}
		old := p.oldestIdleRun()
		if len(p.runs) <= maxRecordedRuns && kept <= maxKeptBytes || old == nil || old == current {
			return
		}
		p.removeRuns(func(_ string, st *stageRun) bool { return st == old })
	}
}

// trimRelayedGraphs remembers a handle that another coordinator has opened for a recorded graph,
// and deletes the run's oldest one beyond maxRecordedRuns. That coordinator closes no handles, and
// opens a deleted one again. It needs s.mu.
func (s *Server) trimRelayedGraphs(r *run, id string) {
	if r.relayed = append(r.relayed, id); len(r.relayed) > maxRecordedRuns {
		delete(s.grpcRuns, r.relayed[0])
		r.relayed = r.relayed[1:]
	}
}

// failRefused ends the calls of an attempt whose graph a stage has refused. The graph is at fault,
// so nothing is retried and no node is reported. After the refusal of an on-demand replica, whose device
// or PyTorch may differ, another pipeline gets the forward.
func (o *owner) failRefused(f *attempt, why error) {
	if p := o.plans[pipelineID{f.Epoch, f.Pipeline}]; p.isOnDemand() && p.sessions[0] != nil && f.call.inputs.cache == "" {
		o.passOnRefused(p, f, why)
		return
	}
	// The error must not wrap a *Fault, which tells clients to retry.
	o.failCalls(func(c *call) bool { return c.key == f.forward }, &InputError{newRefusedError(why)})
}
