// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"bytes"
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/qualitystore"
	"github.com/distorch/distorch/model/compare"
	"github.com/distorch/distorch/model/quality"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const etcdIsDown = "etcd does not answer"

func (c *cluster) History() *history.Log {
	log := history.New()
	log.Add([]*pb.EventRecord{
		{UnixNanos: 1, From: "a", Kind: "node_changed", Level: 4, Fields: []byte(`{"node":"a","change":"left"}`)},
		{UnixNanos: 2, From: "c", Kind: "plan_changed", Repeats: 4, Fields: []byte(`{"deployment":"d","cause":"node_left","why":"node a left the cluster","failed_node":"a","no_room":"needs 24 GB"}`)},
	})
	return log
}

func (c *cluster) QualityReports() qualitystore.Reports { return fakeReports{c} }

// fakeReports has the one report q1. It fails while the cluster's notReady is etcdIsDown.
type fakeReports struct{ c *cluster }

func (f fakeReports) Get(_ context.Context, id string) (quality.Report, error) {
	f.c.mu.Lock()
	defer f.c.mu.Unlock()
	switch {
	case f.c.notReady == etcdIsDown:
		return quality.Report{}, status.Error(codes.Unavailable, etcdIsDown)
	case id != "q1":
		return quality.Report{}, status.Error(codes.NotFound, "no such report")
	}
	m := quality.Measurement{Source: quality.SourceRun, Subject: "d", Reference: "a/cpu alone", Guaranteed: true}
	m.Add("step 1", new(1), compare.Result{Values: 4, Differing: 1, Relative: 1e-3})
	return quality.Judge(id, time.Unix(1, 0), m), nil
}

func (f fakeReports) Add(ctx context.Context, measurement []byte) (quality.Report, error) {
	m, err := quality.Decode(measurement)
	if err == nil {
		_, err = f.Get(ctx, "q1")
	}
	if err != nil {
		return quality.Report{}, err
	}
	return quality.Judge("q2", time.Unix(1, 0), m), nil
}

func (r *rig) renderingAnswers() {
	const valid = `{"state_bits":3,"exact_seconds":2,"method_seconds":1,"frames":9}`
	body := func(rendering, numbers string, width int64) []byte {
		var file bytes.Buffer
		safetensors.Encode(&file, []safetensors.Data{
			{Entry: safetensors.Entry{Name: "exact", DType: tensor.U8, Shape: tensor.Shape{2, 3, 1, 1}}, Bytes: []byte{0, 0, 0, 9, 9, 9}},
			{Entry: safetensors.Entry{Name: "method", DType: tensor.U8, Shape: tensor.Shape{2, 3, 1, width}}, Bytes: make([]byte, 6*width)},
		}, map[string]string{"model": "wan", "rendering": rendering, "numbers": numbers})
		return file.Bytes()
	}
	check := func(body []byte, want int, text string) {
		if a := r.do("all", "POST", "/v1/quality", body); a.status != want || !strings.Contains(string(a.body), text) {
			r.Errorf("POST /v1/quality: %d %.400s, want %d with %q", a.status, a.body, want, text)
		}
	}
	good := body(valid, "[1,7]", 1)
	check(good, 200, "clearly visible (frame 7: PSNR 29.0 dB). Sampling was 2.00 times as fast.")
	check(good[:len(good)-1], 400, "not a valid safetensors file")
	check(body(valid, "[1,7]", 2), 400, "of one shape")
	check(body(valid, "[]", 1), 400, "a number for each")
	check(body("", "[1,7]", 1), 400, "metadata")
	check(body(`{"state_bits":3}`, "[1,7]", 1), 400, "times and frames")
	r.answer(r.begin("POST", "/v1/quality", 1<<30, nil), "POST", "/v1/quality") // too large
	release, _ := r.server.memory.take("one", DefaultMemoryBytes/2)
	releaseOther, _ := r.server.memory.take("other", DefaultMemoryBytes/2-100)
	check(good, 429, "exceeds the limit")
	release()
	releaseOther()
	r.change(func() { r.notReady = etcdIsDown })
	check(good, 503, etcdIsDown)
	r.change(func() { r.notReady = "" })
}

func (f fakeReports) List(ctx context.Context) ([]quality.Summary, error) {
	r, err := f.Get(ctx, "q1")
	return []quality.Summary{r.Summary}, err
}

func (fakeReports) Publish(_ context.Context, publish live.Publish) { publish("quality", nil) }

func (r *rig) historyAnswers() {
	check := func(path string, want int, text string) {
		if a := r.do("watch", "GET", path, nil); a.status != want || !strings.Contains(string(a.body), text) {
			r.Errorf("GET %s: %d %s, want %d with %q", path, a.status, a.body, want, text)
		}
	}
	check("/v1/history?limit=1", 200, `"next":`)
	check("/v1/history?category=machine", 200, `"total":1`)
	check("/v1/history?category=%3Cb%3E", 400, "want one of")
	check("/v1/quality", 200, `"verdict":"beyond"`)
	check("/v1/quality/q1", 200, `"relative_l2":0.001`)
	check("/v1/quality/q2", 404, "no such report")
	r.change(func() { r.notReady = etcdIsDown })
	check("/v1/quality", 503, etcdIsDown)
	check("/v1/quality/q1", 503, etcdIsDown)
	r.change(func() { r.notReady = "" })
}
