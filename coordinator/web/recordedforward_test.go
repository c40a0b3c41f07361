// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"fmt"
	"maps"
	"net/http"
	"runtime"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/recordedtest"
)

const recordedPath = "/v1/deployments/d/recorded"

var testChain = recordedtest.Chain{File: strings.Repeat("a", 64), Rows: 4, Factor: 1}

// recordedForwards is a cluster whose deployment is a recorded model. Its outputs are zeros.
type recordedForwards struct {
	*cluster
	deployment endpoint.Deployment
}

func (c recordedForwards) Await(ctx context.Context, name string, begun bool) (endpoint.Deployment, error) {
	_, err := c.cluster.Await(ctx, name, begun)
	return c.deployment, err
}

func (c recordedForwards) Ask(ctx context.Context, f *endpoint.Forward) (*endpoint.Answer, error) {
	bound, err := f.Recording.Bind(c.deployment)
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	hook := c.onForward
	c.mu.Unlock()
	if hook != nil {
		err = hook(ctx, 0, f)
	}
	return &endpoint.Answer{Plan: c.deployment.Plan, Out: make([]byte, bound.Program.Output.Bytes), Attempts: 1}, err
}

func newRecordedRig(t *testing.T, change ...func(*Config)) *rig {
	t.Helper()
	table := testChain.Table(t)
	d := endpoint.Deployment{Plan: &pb.Plan{Deployment: "d", Dtype: "f32"}, Graph: table.Model(), Recorded: table, Ready: true}
	return newRig(t, append(change, func(c *Config) { c.Forwards = recordedForwards{c.Forwards.(*cluster), d} })...)
}

// putBytes uploads a blob with one U8 tensor and returns its digest.
func (r *rig) putBytes(name string, data []byte) string {
	r.Helper()
	blob := recordedtest.Encode(r, nil, recordedtest.Bytes(name, data))
	if a := r.do("all", "PUT", "/v1/blobs/"+digestOf(blob), blob); a.status >= 300 {
		r.Fatalf("upload: %d %s", a.status, a.body)
	}
	return digestOf(blob)
}

// recordedBody returns a good forward with some metadata replaced, and with other tensors if any are given.
func (r *rig) recordedBody(replace map[string]string, tensors ...safetensors.Data) []byte {
	r.Helper()
	in := testChain.Inputs(0)
	metadata := map[string]string{"run": "r", "graph": r.putBytes("graph", testChain.JSON(r)), "kept": fmt.Sprintf(`{"1":%q}`, r.putBytes("data", in[1]))}
	maps.Copy(metadata, replace)
	if tensors == nil {
		tensors = []safetensors.Data{recordedtest.Bytes("0", in[0]), recordedtest.Bytes("2", in[2])}
	}
	return recordedtest.Encode(r, metadata, tensors...)
}

func TestRecordedForward(t *testing.T) {
	r := newRecordedRig(t)
	for g := testChain; g.Factor < 3; g.Factor++ {
		a := r.do("all", "POST", recordedPath, r.recordedBody(map[string]string{"graph": r.putBytes("graph", g.JSON(t))}))
		f, err := safetensors.Parse(bytes.NewReader(a.body))
		if err != nil {
			t.Fatalf("%d %.300s", a.status, a.body)
		}
		for _, name := range []string{"0", "1"} {
			if out, ok := f.Lookup(name); !ok || out.DType != tensor.U8 || out.Size != 4*4*recordedtest.Width {
				t.Errorf("output %s is %v", name, out)
			}
		}
		if f.Metadata()["attempt"] != "1" {
			t.Errorf("metadata: %v", f.Metadata())
		}
	}
	if r.put != 1 {
		t.Errorf("the kept input was packed %d times", r.put)
	}
	if e := r.do("run", "POST", recordedPath, r.recordedBody(nil)).failure(t); e.Code != CodeForbidden || !strings.Contains(e.Message, "has no scope record") {
		t.Errorf("without the scope: %v", e)
	}
	if e := r.forward(map[string]string{"run": "r"}).failure(t); e.Code != CodeBadRequest || !strings.Contains(e.Message, "only ComfyUI can run") {
		t.Errorf("an ordinary forward: %v", e)
	}
	handWritten := newRig(t)
	if e := handWritten.do("all", "POST", recordedPath, handWritten.recordedBody(nil)).failure(t); e.Code != CodeUnplaced {
		t.Errorf("on a hand-written deployment: %v", e)
	}
}

func TestBadRecordedForwards(t *testing.T) {
	r := newRecordedRig(t)
	in, large, foreign := testChain.Inputs(0), testChain, testChain
	large.Rows, foreign.File = 4096, strings.Repeat("b", 64)
	with := func(key, value string) []byte { return r.recordedBody(map[string]string{key: value}) }
	x, index := recordedtest.Bytes("0", in[0]), recordedtest.Bytes("2", in[2])
	absent := []string{strings.Repeat("1", 64), strings.Repeat("2", 64)}
	for name, c := range map[string]struct {
		body []byte
		code Code
		text string
	}{
		"no graph":          {with("graph", ""), CodeBadRequest, "give the SHA-256 of a blob"},
		"not JSON":          {with("graph", r.putBytes("graph", []byte("{"))), CodeBadRequest, "blob "},
		"another blob":      {with("graph", r.putBytes("data", in[0])), CodeBadRequest, "U8 and named graph"},
		"too many rows":     {with("graph", r.putBytes("graph", large.JSON(t))), CodeUnplaced, "deployment d"},
		"another file":      {with("graph", r.putBytes("graph", foreign.JSON(t))), CodeUnplaced, "deployment d"},
		"missing blobs":     {r.recordedBody(map[string]string{"graph": absent[0], "kept": fmt.Sprintf(`{"1":%q}`, absent[1])}), CodeMissingBlobs, strings.Join(absent, ", ")},
		"a missing input":   {with("kept", fmt.Sprintf(`{"1":%q}`, absent[1])), CodeMissingBlobs, absent[1]},
		"kept as a list":    {with("kept", "[1]"), CodeBadRequest, "metadata kept: give JSON"},
		"a kept index":      {with("kept", fmt.Sprintf(`{"7":%q}`, absent[1])), CodeBadRequest, "7"},
		"a short kept":      {with("kept", fmt.Sprintf(`{"1":%q}`, r.putBytes("data", in[1][4:]))), CodeBadRequest, "input 1"},
		"a missing bundle":  {with("bundle", absent[1]), CodeMissingBlobs, absent[1]},
		"a bundle's path":   {with("bundle", "../x"), CodeBadRequest, "metadata bundle"},
		"a bundled index":   {with("bundle", r.putBytes("7", in[2])), CodeBadRequest, "kept input 7"},
		"a bundled name":    {with("bundle", r.putBytes("x", in[2])), CodeBadRequest, "named by its index"},
		"bundled and sent":  {with("bundle", r.putBytes("2", in[2])), CodeBadRequest, "send it only once"},
		"a short bundle":    {r.recordedBody(map[string]string{"bundle": r.putBytes("0", in[0][4:])}, index), CodeBadRequest, "input 0"},
		"a foreign key":     {with("loras", "[]"), CodeBadRequest, `metadata "loras" is not known; the keys are graph, kept`},
		"a short input":     {r.recordedBody(nil, recordedtest.Bytes("0", in[0][4:]), index), CodeBadRequest, "input 0"},
		"an input left out": {r.recordedBody(nil, x), CodeBadRequest, "input 2"},
		"an input twice":    {r.recordedBody(nil, x, index, recordedtest.Bytes("1", in[1])), CodeBadRequest, "send it only once"},
		"a named input":     {r.recordedBody(nil, recordedtest.Bytes("x", in[0])), CodeBadRequest, "named by its index"},
	} {
		if e := r.do("all", "POST", recordedPath, c.body).failure(t); e.Code != c.code || !strings.Contains(e.Message, c.text) {
			t.Errorf("%s: %s %q, want %s with %q", name, e.Code, e.Message, c.code, c.text)
		}
	}
}

func TestHugeGraphIsRefusedUnread(t *testing.T) {
	const size = 100_000_000
	r := newRecordedRig(t)
	header, total, err := safetensors.Header([]safetensors.Entry{{Name: "graph", DType: tensor.U8, Shape: tensor.Shape{size}}}, nil)
	if err != nil {
		t.Fatal(err)
	}
	blob := append(header, make([]byte, size)...)
	if err := r.server.blobs.Put(digestOf(blob), int64(total), bytes.NewReader(blob)); err != nil {
		t.Fatal(err)
	}
	body := r.recordedBody(map[string]string{"graph": digestOf(blob)})
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, err = r.server.readGraph(digestOf(blob))
	runtime.ReadMemStats(&after)
	if used := after.TotalAlloc - before.TotalAlloc; err == nil || used > size/4 {
		t.Errorf("refusing it allocated %d bytes: %v", used, err)
	}
	if e := r.do("all", "POST", recordedPath, body).failure(t); e.Code != CodeTooLarge || !strings.Contains(e.Message, "has 100000000 bytes; the limit is") {
		t.Errorf("the answer is %v", e)
	}
}

// recordedAnswers gets the statuses of a recorded forward that need no special token.
func (r *rig) recordedAnswers() {
	r.Helper()
	rec := newRecordedRig(r.T, func(c *Config) { c.Limits.ForwardBytes = 1 << 16 })
	rec.api = r.api
	expect := func(want int, path string, body []byte) {
		if a := rec.do("all", "POST", path, body); a.status != want {
			r.Errorf("%s: %d, want %d: %.300s", path, a.status, want, a.body)
		}
	}
	good := rec.recordedBody(map[string]string{"id": "f"})
	expect(http.StatusOK, recordedPath, good)
	expect(http.StatusBadRequest, recordedPath, good[1:9])
	expect(http.StatusNotFound, "/v1/deployments/nothing/recorded", good)
	expect(http.StatusConflict, recordedPath, rec.recordedBody(map[string]string{"graph": strings.Repeat("0", 64)}))
	if a := rec.answer(rec.begin("POST", recordedPath, 1<<20, nil), "POST", recordedPath); a.status != http.StatusRequestEntityTooLarge {
		r.Errorf("a large body: %d %s", a.status, a.body)
	}
	rec.change(func() {
		rec.onForward = func(ctx context.Context, _ int, _ *endpoint.Forward) error { <-ctx.Done(); return ctx.Err() }
	})
	expect(http.StatusGatewayTimeout, recordedPath, rec.recordedBody(map[string]string{"deadline_ms": "1"}))
	done := make(chan struct{})
	go func() { expect(statusCanceled, recordedPath, good); close(done) }()
	until(r.T, "the forward to be canceled", func() bool { return rec.do("all", "POST", "/v1/forwards/f/cancel", nil).status == http.StatusOK })
	<-done
	rec.change(func() { rec.plan = &pb.Plan{Infeasible: "fits nowhere"} })
	expect(http.StatusServiceUnavailable, recordedPath, good)
	rec.server.mu.Lock()
	rec.server.limits.Forwards = 0
	rec.server.mu.Unlock()
	expect(http.StatusTooManyRequests, recordedPath, good)
}
