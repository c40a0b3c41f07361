// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"net/http"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestRunsAndConditioning: the endpoint gets each conditioning once, whatever came
// with the forward or from a blob.
func TestRunsAndConditioning(t *testing.T) {
	r := newRig(t)
	cond := pack(t, nil, usualInputs()[2:]...)
	if a := r.do("all", "PUT", "/v1/blobs/"+digestOf(cond), cond); a.status != http.StatusCreated {
		t.Fatalf("%s", a.body)
	}
	long := usualInputs()
	long[2].shape = tensor.Shape{1, 9, 8}
	for step := range 3 {
		m := map[string]string{"run": "r", "step": fmt.Sprint(step), "conditioning": digestOf(cond)}
		if a := r.do("all", "POST", forwardPath, pack(t, m, usualInputs()[:2]...)); a.status != 200 {
			t.Fatalf("%d %s", a.status, a.body)
		}
		m = map[string]string{"run": "r", "step": fmt.Sprint(step), "branch": "1"}
		if a := r.do("all", "POST", forwardPath, pack(t, m, long...)); a.status != 200 {
			t.Fatalf("%d %s", a.status, a.body)
		}
	}
	if r.put != 2 || len(r.forwards) != 6 {
		t.Fatalf("%d conditionings, %d forwards", r.put, len(r.forwards))
	}
	if d := r.forwards[0].Dims; d["width"] != 64 || d["height"] != 128 || d["text_tokens"] != 5 || d["batch"] != 1 || r.forwards[1].Dims["text_tokens"] != 9 {
		t.Errorf("sizes %v and %v", d, r.forwards[1].Dims)
	}
	if f := r.forwards[5]; f.Step != 2 || f.Branch != 1 {
		t.Errorf("step %d, branch %d", f.Step, f.Branch)
	}
	// Another client's run of the same name is another run.
	if a := r.do("other", "POST", forwardPath, pack(t, map[string]string{"run": "r"}, usualInputs()...)); a.status != 200 || len(r.open) != 2 {
		t.Errorf("%d, %d runs", a.status, len(r.open))
	}
	if a := r.do("all", "DELETE", "/v1/runs/r", nil); a.status != 200 || len(r.open) != 1 {
		t.Errorf("%d, %d runs are open", a.status, len(r.open))
	}
}

// TestDTypes: out has x's dtype, everything between is float32.
func TestDTypes(t *testing.T) {
	r := newRig(t)
	for _, d := range []tensor.DType{tensor.F32, tensor.BF16, tensor.F16} {
		in := usualInputs()
		for i := range in {
			if in[i].name != "timestep" {
				in[i].dtype = d
			}
		}
		a := r.do("all", "POST", forwardPath, pack(t, map[string]string{"run": "r"}, in...))
		f, err := safetensors.Parse(bytes.NewReader(a.body))
		if err != nil {
			t.Fatalf("%d %s", a.status, a.body)
		}
		e, _ := f.Lookup("out")
		v, _, err := f.Float32s("out")
		if err != nil || e.DType != d || !e.Shape.Equal(in[0].shape) || v[9] != 2.25 {
			t.Errorf("%v: out %v %v, %v; %v", d, e.DType, e.Shape, v[9], err)
		}
	}
	for _, f := range r.forwards {
		for _, in := range f.Tensors {
			if in.Dtype != "F32" {
				t.Errorf("%s went on as %s", in.Name, in.Dtype)
			}
		}
	}
}

// TestConcatChannels: what is behind the latent's channels in x is the model's
// input concat, and conditioning.
func TestConcatChannels(t *testing.T) {
	r := newRig(t)
	wide := tiny
	wide.Concat = 4
	r.graph = wide.Build(arch.Options{})
	in := usualInputs()
	in[0].shape = tensor.Shape{1, 8, 16, 8}
	a := r.do("all", "POST", forwardPath, pack(t, map[string]string{"run": "r"}, in...))
	if a.status != 200 {
		t.Fatalf("%d %s", a.status, a.body)
	}
	for _, x := range r.forwards[0].Tensors {
		if x.Name == "x" && (x.Shape[1] != 4 || len(x.Data) != 4*4*16*8) {
			t.Errorf("x %v of %d bytes", x.Shape, len(x.Data))
		}
	}
	found := false
	conditioning := r.kept[r.forwards[0].Conditioning]
	for _, c := range conditioning {
		found = found || c.Name == "concat" && c.Shape[1] == 4 && len(c.Data) == 4*4*16*8
	}
	if !found {
		t.Errorf("conditioning %v", conditioning)
	}
}

// TestAsksAgain: what the endpoint lacks it gets, and other errors are the client's.
func TestAsksAgain(t *testing.T) {
	lost := &endpoint.Fault{Deployment: "d", Stage: 1, Node: "b", Blocks: "blocks 4-7", Kind: pb.StageFault_ENGINE, Reason: "out of memory"}
	for name, c := range map[string]struct {
		err  error // of the first attempt
		want Code  // empty: an answer
		n    int   // attempts
	}{
		"conditioning that is gone": {&endpoint.MissingError{Digest: "d"}, "", 2},
		"a plan without the LoRA":   {&runcore.LacksError{Epoch: 2, Need: "LoRA x"}, "", 2},
		"a stage that always fails": {&endpoint.FinalError{Err: lost}, CodeUnavailable, 1},
		"a request that is bad":     {&endpoint.InputError{Err: errors.New("tensor x")}, CodeBadRequest, 1},
		"too many at a time":        {runcore.ErrBusy, CodeBusy, 1},
	} {
		t.Run(name, func(t *testing.T) {
			r := newRig(t)
			r.onForward = func(_ context.Context, n int, _ *endpoint.Forward) error {
				if n == 1 {
					return c.err
				}
				return nil
			}
			a := r.send(r.request(t.Context(), "all", "POST", forwardPath, pack(t, map[string]string{"run": "r"}, usualInputs()...)))
			if c.want != "" && a.failure(t).Code != c.want || c.want == "" && a.status != 200 || len(r.forwards) != c.n {
				t.Errorf("%d %s after %d attempts, want %s after %d", a.status, a.body, len(r.forwards), c.want, c.n)
			}
		})
	}
}

// TestNumericsOfARun: what a client says of them reaches the endpoint.
func TestNumericsOfARun(t *testing.T) {
	r := newRig(t)
	a := r.forward(map[string]string{"run": "r", "failover_numerics": "same", "class": "x"})
	if f := r.forwards[0]; !f.SameNumerics || f.Class != "x" || a.metadata(t)["class"] != "native/1/f32" {
		t.Errorf("%+v, answered %v", f, a.metadata(t))
	}
	if e := r.forward(map[string]string{"run": "r", "failover_numerics": "none"}).failure(t); e.Code != CodeBadRequest {
		t.Errorf("%+v", e)
	}
}

// TestClosingCancels: a client that closes its connection ends its forward.
func TestClosingCancels(t *testing.T) {
	r := newRig(t)
	began, ended := make(chan struct{}), make(chan error, 1)
	r.onForward = func(ctx context.Context, _ int, _ *endpoint.Forward) error {
		close(began)
		<-ctx.Done()
		ended <- context.Cause(ctx)
		return status.FromContextError(ctx.Err()).Err()
	}
	ctx, cancel := context.WithCancel(t.Context())
	go func() {
		<-began
		cancel()
	}()
	if res, err := r.client.Do(r.request(ctx, "all", "POST", forwardPath, pack(t, map[string]string{"run": "r"}, usualInputs()...))); err == nil {
		_ = res.Body.Close()
		t.Errorf("answered %d", res.StatusCode)
	}
	select {
	case <-ended:
	case <-time.After(patience):
		t.Fatal("the forward goes on without its client")
	}
	until(t, "the forward to be forgotten", func() bool {
		r.server.mu.Lock()
		defer r.server.mu.Unlock()
		return r.server.forwards == 0 && len(r.server.flying) == 0
	})
}

// TestTogether: cond and uncond are in flight at the same time, on one run.
func TestTogether(t *testing.T) {
	r := newRig(t)
	var both sync.WaitGroup
	both.Add(2)
	r.onForward = func(context.Context, int, *endpoint.Forward) error {
		both.Done()
		both.Wait()
		return nil
	}
	var calls sync.WaitGroup
	for branch := range 2 {
		calls.Go(func() {
			r.forward(map[string]string{"run": "r", "branch": fmt.Sprint(branch)})
		})
	}
	calls.Wait()
	if len(r.open) != 1 || len(r.kept) != 1 {
		t.Errorf("%d runs, %d conditionings", len(r.open), len(r.kept))
	}
}

// brought makes the plan have LoRAs.
type brought struct {
	*cluster
	asked [][]string
}

func (b *brought) Ensure(_ context.Context, _ string, digests []string, file func(string) (string, error)) error {
	b.asked = append(b.asked, digests)
	plan := planOf(b.plan.Epoch+1, "native/1/f32", "a", "b")
	plan.Loras = append(plan.Loras, b.plan.Loras...)
	changed := false
	for _, d := range digests {
		if endpoint.Lacks(b.plan, []string{d}) == "" {
			continue
		}
		if _, err := file(d); err != nil {
			return err
		}
		changed = true
		plan.Loras = append(plan.Loras, &pb.LoRA{Id: d, Name: d, Brought: true})
	}
	if changed {
		b.change(func() { b.plan = plan })
	}
	return nil
}

// TestLoRAs of clients: by digest, each forward with its own strengths, zero for
// those of others.
func TestLoRAs(t *testing.T) {
	var b *brought
	r := newRig(t, func(c *Config) {
		b = &brought{cluster: c.Control.(*cluster)}
		c.LoRAs = b
	})
	var all []string
	for i := range 2 {
		blob := pack(t, map[string]string{"distorch_lora": fmt.Sprint(i)}, input{"0.up", tensor.F32, tensor.Shape{4, 2}})
		all = append(all, digestOf(blob))
		m := map[string]string{"run": "r", "loras": `[{"digest":"` + digestOf(blob) + `","strength":0.5}]`}
		a := r.forward(m)
		if e := a.failure(t); e.Code != CodeMissingBlobs || fmt.Sprint(e.Details["missing"]) != "["+digestOf(blob)+"]" {
			t.Errorf("before its blob: %d %s", a.status, a.body)
		}
		r.do("all", "PUT", "/v1/blobs/"+digestOf(blob), blob)
		if a := r.forward(m); a.status != 200 {
			t.Fatalf("%d %s", a.status, a.body)
		}
	}
	if f := r.forwards[1]; !f.Apart || len(f.LoRAs) != 1 || len(f.Strengths[0]) != 1 || f.Strengths[0][all[1]] != 0.5 {
		t.Errorf("LoRAs %v, strengths %v", f.LoRAs, f.Strengths)
	}
	if a := r.forward(map[string]string{"run": "r"}); a.status != 200 {
		t.Fatalf("%d %s", a.status, a.body)
	}
	if f := r.forwards[2]; !f.Apart || len(f.Strengths) != 0 {
		t.Errorf("strengths without LoRAs: %v", f.Strengths)
	}
	if len(b.asked) != 2 {
		t.Errorf("asked for %v", b.asked)
	}
}
