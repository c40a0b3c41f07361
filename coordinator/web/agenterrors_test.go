// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"strings"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// agentErrorAnswers gets the documented answers of GET /v1/agent-errors.
func (r *rig) agentErrorAnswers() {
	const line = `time=2026-05-01T12:00:00.000+02:00 level=WARN msg="forward failed" agent=true error=boom traceback=line`
	var failure error
	readLog := func(context.Context, *pb.NodeRecord) (*pb.CollectResponse, error) {
		return &pb.CollectResponse{Log: line, Settings: "private"}, failure
	}
	m := newRig(r.T, func(cfg *Config) { cfg.Dashboard.ReadLog = readLog })
	m.api = r.api
	expect := func(want int, text string) {
		a := m.do("run", "GET", "/v1/agent-errors", nil)
		if body := string(a.body); a.status != want || !strings.Contains(body, text) || strings.Contains(body, "private") {
			r.Errorf("got %d %s, want %d with %q", a.status, body, want, text)
		}
	}
	expect(200, `"time":"2026-05-01T10:00:00Z","node":"a","node_name":"a","node_id":"n-a","level":"warn","text":"forward failed; error: boom"`)
	failure = status.Error(codes.Unavailable, "no route to host")
	expect(200, "cannot read the log of this node: no route to host")
	m.server.readingLogs.Lock()
	defer m.server.readingLogs.Unlock()
	expect(429, "retry")
}
