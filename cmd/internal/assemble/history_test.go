// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/quality"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/cluster"
)

// freeAddress returns an address that stays free while its listener restarts.
func freeAddress(t *testing.T) string {
	t.Helper()
	address, err := cluster.FreeAddress(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return address
}

// awaitHistory polls GET /v1/history until it contains a text.
func awaitHistory(t *testing.T, c *webClient, text string) {
	t.Helper()
	tick := time.NewTicker(100 * time.Millisecond)
	defer tick.Stop()
	var body []byte
	for range 600 {
		if _, body = c.do("GET", "/v1/history", nil); strings.Contains(string(body), text) {
			return
		}
		<-tick.C
	}
	t.Fatalf("the history lacks %q: %s", text, body)
}

func countEvents(t *testing.T, conn *grpc.ClientConn, text string) (n int) {
	t.Helper()
	stream, err := pb.NewControlClient(conn).Events(t.Context(), &pb.EventsRequest{})
	if err != nil {
		t.Fatal(err)
	}
	past, err := stream.Recv()
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range past.Events {
		if e.Text == text {
			n++
		}
	}
	return n
}

// The history outlives the agent and the coordinator that had it, and a later coordinator gets it.
// Quality reports are validated, bounded and shared.
// It runs in real time, as all tests with several coordinators do.
func TestHistoryAndQuality(t *testing.T) {
	cfg := testConfig(t.TempDir())
	cfg.Coordinator.Listen = freeAddress(t)
	co := startCoordinator(t, cfg)
	conn := operator(t, co)
	a := startAgent(t, "a", token(t, conn), t.TempDir())
	first := newWebClient(t, conn, "first", "watch")
	awaitHistory(t, first, "Machine a joined")
	awaitHistory(t, first, "A token for client first was created")
	if n := countEvents(t, conn, "node a joined"); n != 1 {
		t.Errorf("the event is listed %d times while its agent runs", n)
	}
	reports := pb.NewQualityClient(conn)
	if _, err := reports.Submit(t.Context(), &pb.QualityReport{Measurement: []byte("{}")}); status.Code(err) != codes.InvalidArgument {
		t.Errorf("an empty report: %v", err)
	}
	pixel := quality.Frame{Width: 1, Height: 1, Pixels: make([]byte, 3)}
	m, _, _ := quality.MeasureRendering("a", quality.Rendering{StateBits: 3, ExactSeconds: 2, MethodSeconds: 1, Frames: 1}, 1, func(int) (quality.FramePair, error) {
		return quality.FramePair{Exact: pixel, Method: pixel}, nil
	})
	measurement, _ := m.Encode()
	var ids []string
	for range 51 {
		res, err := reports.Submit(t.Context(), &pb.QualityReport{Measurement: measurement})
		if err != nil {
			t.Fatal(err)
		}
		ids = append(ids, res.Id)
	}
	a.stop()
	co.stop()

	conn = operator(t, startCoordinator(t, cfg))
	if n := countEvents(t, conn, "node a joined"); n != 1 {
		t.Errorf("the event is listed %d times after a restart", n)
	}
	other := newWebClient(t, operator(t, startAnotherCoordinator(t, conn)), "second", "watch")
	awaitHistory(t, other, "Machine a joined")
	awaitHistory(t, other, "A token for client first was created")
	if listed, _ := other.json("GET", "/v1/quality", nil)["reports"].([]any); len(listed) != 50 {
		t.Errorf("%d reports, want 50", len(listed))
	}
	if other.json("GET", "/v1/quality/"+ids[50], nil)["previews"] == nil {
		t.Error("the newest report has no previews")
	}
	for id, want := range map[string]int{ids[0]: 404, ids[50]: 200, "a%2Fb": 404} {
		if code, body := other.do("GET", "/v1/quality/"+id, nil); code != want {
			t.Errorf("report %s: %d %s, want %d", id, code, body, want)
		}
	}
}
