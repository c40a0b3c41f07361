// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/qualitystore"
	"github.com/distorch/distorch/internal/models/quality"
	"github.com/distorch/distorch/model/compare"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const etcdIsDown = "etcd does not answer"

func (c *cluster) History() *history.Log {
	log := history.New()
	log.Add([]*pb.EventRecord{
		{UnixNanos: 1, From: "a", Kind: "node_changed", Level: 4, Fields: []byte(`{"node":"a","change":"left"}`)},
		{UnixNanos: 2, From: "c", Kind: "plan_changed", Repeats: 4, Fields: []byte(`{"deployment":"d","cause":"node_left","why":"node a left the cluster","no_room":"needs 24 GB"}`)},
	})
	return log
}

func (c *cluster) QualityReports() qualitystore.Reader { return fakeReports{c} }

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
