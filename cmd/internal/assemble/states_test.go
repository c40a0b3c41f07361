// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// newCausalRig serves a causal WAN with one block on each of two agents. No node may be reported.
func newCausalRig(t *testing.T) *rig {
	r, ctx := emptyRig(t, "bf16")
	r.plan.Workload.Dims = map[string]int64{"width": 32, "height": 32, "frames": 4, "text_tokens": 3, "batch": 1, causal.Sink: 1, causal.Window: 2}
	cfg := stagetest.Of(t, "../../../model/arch/testdata/golden/wan_causal/framewise/model.safetensors", r.plan.Workload.Dims)
	r.graph, r.ctx, r.blame = cfg.Program.Model, ctx, func(b endpoint.Blame) { t.Errorf("reported %+v", b) }
	for i := range 2 {
		e, err := native.New(native.Config{ISA: isa.Supported()[0], Threads: 1})
		if err != nil {
			t.Fatal(err)
		}
		n := r.newAgent(ctx, i, e).node
		r.plan.Stages = append(r.plan.Stages, &pb.Stage{
			Node: n.ID(), NodeName: fmt.Sprint("n", i), Address: n.Address(), Incarnation: n.Incarnation(), FirstBlock: uint32(i), Blocks: 1, Head: i == 0, Tail: i == 1,
		})
	}
	for i, a := range r.agents {
		cfg.Session, cfg.FirstBlock, cfg.Blocks, cfg.Head, cfg.Tail, cfg.InFlight = a.session, i, 1, i == 0, i == 1, 2
		st, err := stage.Load(ctx, cfg)
		if err != nil {
			t.Fatal(err)
		}
		h, err := a.serve.Host(r.plan, i, st, a.session)
		if err != nil {
			t.Fatal(err)
		}
		r.hosts(i, h.Close)
	}
	t.Cleanup(r.close)
	r.node, r.server = r.newEndpoint(ctx)
	return r
}

// commitForward returns the commit of a frame, with a prompt of its own. change may be nil.
func (r *rig) commitForward(s *endpoint.Server, frame uint32, change func(*causal.Header)) *endpoint.Forward {
	input := func(name string, first []float32, shape ...int64) *pb.Tensor {
		n, _ := tensor.Shape(shape).Bytes(tensor.F32)
		data := make([]byte, n)
		tensor.PutF32(data[:4*len(first)], first)
		return &pb.Tensor{Name: name, Dtype: "F32", Shape: shape, Data: data}
	}
	h := causal.Header{Cache: causal.ID{1}, Frame: frame, Committed: frame, Past: min(frame, 3)}
	binary.LittleEndian.PutUint32(h.Reads[:], frame)
	binary.LittleEndian.PutUint32(h.Commits[:], frame+1)
	if change != nil {
		change(&h)
	}
	values := []float32{1, float32(frame) / 64}
	return &endpoint.Forward{
		Client: "c", Deployment: "demo", Run: "r", Step: frame, Dims: r.plan.Workload.Dims, Conditioning: s.Keep([]*pb.Tensor{input("context", values, 1, 3, 16)}),
		Tensors: []*pb.Tensor{input("x", values, 1, 16, 1, 4, 4), input("timestep", nil, 1), input(causal.Input, h.Encode(), causal.HeaderLength)},
	}
}

func (r *rig) mustAsk(f *endpoint.Forward) []byte {
	r.t.Helper()
	a, err := r.server.Ask(r.ctx, f)
	if err != nil {
		r.t.Fatalf("step %d: %v", f.Step, err)
	}
	defer a.Close()
	return bytes.Clone(a.Out)
}

func TestStatesOutliveRunsAndPrompts(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newCausalRig(t)
		stateless := r.commitForward(r.server, 0, nil)
		stateless.Tensors = stateless.Tensors[:2]
		if !bytes.Equal(r.mustAsk(stateless), r.mustAsk(r.commitForward(r.server, 0, nil))) {
			t.Error("a forward without a header differs from the first chunk of a video")
		}
		var last []byte
		for frame := range uint32(40) { // a stage's run holds 16 prompts
			last = r.mustAsk(r.commitForward(r.server, frame, nil))
		}
		r.server.End("c", "r") // this also ends the sessions
		if !bytes.Equal(r.mustAsk(r.commitForward(r.server, 39, nil)), last) {
			t.Error("a new run repeats the last commit with another output")
		}
	})
}

func TestStateErrorsReachTheClient(t *testing.T) {
	simulate(t, func(t *testing.T) {
		r := newCausalRig(t)
		r.mustAsk(r.commitForward(r.server, 0, nil))
		run, err := r.server.BeginRun(r.ctx, &pb.BeginRunRequest{Deployment: "demo", Name: "relayed", Dims: r.plan.Workload.Dims})
		if err != nil {
			t.Fatal(err)
		}
		relay := r.endpointWith(endpoint.Config{Driven: func(ctx context.Context, _ string, f *endpoint.Forward, c []*pb.Tensor) (*endpoint.Answer, error) {
			_, err := r.server.Forward(ctx, &pb.ForwardRequest{Run: run.Run, Conditioning: r.server.Keep(c), Tensors: f.Tensors})
			sent := status.Convert(err).Proto()
			sent.Message = "other words"
			return nil, status.ErrorProto(sent)
		}})
		for name, s := range map[string]*endpoint.Server{"direct": r.server, "relayed": relay} {
			if _, err := s.Ask(r.ctx, r.commitForward(s, 5, nil)); !errors.Is(err, causal.ErrMissingState) || endpoint.Code(err) != codes.Aborted {
				t.Errorf("%s: got %v, want a missing state", name, err)
			}
		}
		short, fractional := r.commitForward(r.server, 1, nil), r.commitForward(r.server, 1, nil)
		short.Tensors[2].Data, fractional.Tensors[2].Data[0] = nil, 1
		for text, f := range map[string]*endpoint.Forward{
			"past is 2, and must be 1": r.commitForward(r.server, 1, func(h *causal.Header) { h.Past = 2 }),
			"state has 0 bytes":        short,
			"must be a whole number":   fractional,
		} {
			if _, err := r.server.Ask(r.ctx, f); endpoint.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), text) {
				t.Errorf("got %v, want an invalid argument with %q", err, text)
			}
		}
		r.mustAsk(r.commitForward(r.server, 1, nil))
	})
}
