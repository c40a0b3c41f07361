// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// uneven is an engine as most GPUs are: what it computes of a few rows has other bits than the
// same rows among all.
type uneven struct {
	engine.Engine
	cut *atomic.Pointer[context.CancelFunc] // what ends its agent at the next run; may be nil
}

// unevenClass is its class in bf16.
const unevenClass = "uneven/1/bf16"

func (u uneven) Devices(ctx context.Context) ([]engine.Device, error) {
	all, err := u.Engine.Devices(ctx)
	for i := range all {
		all[i] = unevenDevice(all[i])
	}
	return all, err
}

func unevenDevice(d engine.Device) engine.Device {
	d.AnyRows, d.Class = false, func(t tensor.DType) string { return "uneven/1/" + strings.ToLower(t.String()) }
	return d
}

func (u uneven) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := hooked{u.Engine, func(p engine.Program, bound []engine.Binding) {
		if u.cut != nil {
			if end := u.cut.Swap(nil); end != nil {
				(*end)()
			}
		}
		seg := p.Segment()
		for _, id := range seg.Outputs {
			v := &seg.Values[id]
			if len(v.Shape) < 3 || v.Shape[1] < 6 || v.Shape[1] > 63 { // of the demo's 5 and 64 tokens
				continue
			}
			for _, b := range bound {
				if b.Name == v.Name {
					b.Buffer.Host()[b.Offset] ^= 1 << 5
				}
			}
		}
	}}.Open(ctx, id)
	return unevenSession{s}, err
}

type unevenSession struct{ engine.Session }

func (s unevenSession) Device() engine.Device { return unevenDevice(s.Session.Device()) }

// A member that is lost changes the bits where they depend on who shares a stage: the answer, the
// event and the client's sentence say so, and who wants the bits that the run began with waits.
func TestLostMemberChangesTheClass(t *testing.T) { simulate(t, testLostMemberChangesTheClass) }

func testLostMemberChangesTheClass(t *testing.T) {
	cuts := make([]atomic.Pointer[context.CancelFunc], 3)
	wrap := func(i int, e engine.Engine) engine.Engine { return uneven{e, &cuts[i]} }
	one, _, err := newRig(t, "bf16", []int{6}, wrap).forward(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	r := sequenceParallelRig(t, "rows", 3, []float64{0.5, 0.3, 0.2}, wrap)
	r.plan.Numerics = "stable for this plan (" + r.plan.Stages[0].NumericsClass + ")"
	begin := func(same bool) func(step uint32, limit time.Duration) (*pb.ForwardResponse, error) {
		b, err := r.server.BeginRun(t.Context(), &pb.BeginRunRequest{Deployment: "demo", Dims: r.plan.Workload.Dims, Name: map[bool]string{true: "same", false: "any"}[same], SameNumerics: same})
		if err != nil {
			t.Fatal(err)
		}
		cond, tensors := request(t, "large red circle on blue")
		put, err := r.server.PutConditioning(t.Context(), &pb.PutConditioningRequest{Run: b.Run, Tensors: cond})
		if err != nil {
			t.Fatal(err)
		}
		return func(step uint32, limit time.Duration) (*pb.ForwardResponse, error) {
			ctx, cancel := context.WithTimeout(t.Context(), limit)
			defer cancel()
			return r.server.Forward(ctx, &pb.ForwardRequest{Run: b.Run, Step: step, Conditioning: put.Digest, Tensors: tensors})
		}
	}
	forward, exact := begin(false), begin(true)
	var history numerics.History
	outs := map[string]string{} // by sentence
	step := uint32(0)
	expect := func(want string) {
		t.Helper()
		res, err := forward(step, time.Minute)
		if err != nil {
			t.Fatal(err)
		}
		got := history.Answered(numerics.Answer{Step: step, Plan: r.plan, Stages: res.Stages})
		if got != want {
			t.Errorf("step %d: %s, want %s", step, got, want)
		}
		if before := outs[got]; before != "" && before != string(res.Out.Data) {
			t.Errorf("step %d: %s, and has other bits than another one of these", step, got)
		}
		outs[got] = string(res.Out.Data)
		step++
	}
	if _, err := exact(0, time.Minute); err != nil {
		t.Fatal(err)
	}
	expect("stable for this plan (uneven/1/bf16/tokens3)")
	expect("stable for this plan (uneven/1/bf16/tokens3)")
	cuts[1].Store(&r.agents[1].cancel)
	two := "changed at step 3 (uneven/1/bf16/tokens3 at 50:30:20 → uneven/1/bf16/tokens2 at 71.43:28.57, blocks 0-5, without node n1)"
	expect(two)
	expect(two)
	if _, err := exact(1, time.Second); err == nil || !strings.Contains(err.Error(), "numerics uneven/1/bf16/tokens3 at 50:30:20, which the run began with") {
		t.Errorf("who wants the bits of all got %v", err)
	}
	cuts[2].Store(&r.agents[2].cancel)
	alone := "changed at step 5 (uneven/1/bf16/tokens2 at 71.43:28.57 → uneven/1/bf16, blocks 0-5, without node n1, n2)"
	expect(alone)
	if outs[alone] != string(one) || len(outs) != 3 || outs[two] == outs[alone] {
		t.Errorf("the bits of the one that is left are not those of one device, or %d sentences stand for as many bits", len(outs))
	}
	want := []string{unevenClass + "/tokens2", unevenClass}
	if got := r.events.without(); len(got) != 2 || got[0] != want[0] || got[1] != want[1] {
		t.Errorf("events name the classes %q, want %q", got, want)
	}
}
