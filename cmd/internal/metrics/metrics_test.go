// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package metrics

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/transport"
)

// told are the lines that /metrics answers of our own, without comments and buckets.
func told(t *testing.T, m *Metrics) (lines []string) {
	t.Helper()
	w := httptest.NewRecorder()
	m.Handler().ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/metrics", nil))
	if w.Code != http.StatusOK {
		t.Fatalf("%d: %s", w.Code, w.Body)
	}
	for line := range strings.Lines(w.Body.String()) {
		if strings.HasPrefix(line, "distorch_") && !strings.Contains(line, "_bucket{") {
			lines = append(lines, strings.TrimSpace(line))
		}
	}
	return lines
}

func TestEvents(t *testing.T) {
	m := New("v1")
	m.Emit(event.RunBegan{Deployment: "d"})
	m.Emit(event.RunBegan{Deployment: "d"})
	m.Emit(event.RunEnded{Deployment: "d"})
	m.Emit(event.ForwardDone{Deployment: "d", Outcome: event.OutcomeDone, Seconds: 3, QueuedSeconds: 1, Parts: []event.Part{{Stage: 2, On: nodename.Of("a", ""), ComputeSeconds: 2, WaitingSeconds: 0.5}}})
	m.Emit(event.MemberLost{Deployment: "d"})
	m.Emit(event.ForwardDone{Deployment: "d", Outcome: event.OutcomeFailed, Seconds: 9, Parts: []event.Part{{On: nodename.Of("a", ""), ComputeSeconds: 7}}})
	m.Emit(event.PlanChanged{Deployment: "d", Cause: event.CauseLeft})
	m.Emit(event.Leading{Leads: true})
	m.Emit(event.WeightsCopied{From: "b", Bytes: 7})
	want := []string{
		`distorch_build_info{version="v1"} 1`,
		`distorch_events_total{kind="forward_done"} 2`,
		`distorch_events_total{kind="leading"} 1`,
		`distorch_events_total{kind="member_lost"} 1`,
		`distorch_events_total{kind="plan_changed"} 1`,
		`distorch_events_total{kind="run_began"} 2`,
		`distorch_events_total{kind="run_ended"} 1`,
		`distorch_events_total{kind="weights_copied"} 1`,
		`distorch_forward_queued_seconds_sum{deployment="d"} 1`,
		`distorch_forward_queued_seconds_count{deployment="d"} 1`,
		`distorch_forward_seconds_sum{deployment="d"} 3`,
		`distorch_forward_seconds_count{deployment="d"} 1`,
		`distorch_forwards_total{deployment="d",outcome="cancelled"} 0`,
		`distorch_forwards_total{deployment="d",outcome="done"} 1`,
		`distorch_forwards_total{deployment="d",outcome="failed"} 1`,
		`distorch_leading 1`,
		`distorch_members_lost_total{deployment="d"} 1`,
		`distorch_plans_changed_total{cause="node_left"} 1`,
		`distorch_runs_open{deployment="d"} 1`,
		`distorch_stage_seconds_total{deployment="d",node="a",part="compute",stage="2"} 2`,
		`distorch_stage_seconds_total{deployment="d",node="a",part="waiting",stage="2"} 0.5`,
		`distorch_weights_copied_bytes_total{from="b"} 7`,
		`distorch_weights_copies_total{outcome="done"} 1`,
	}
	if diff := cmp.Diff(want, told(t, m)); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

// However many names come, labels stay few.
func TestLabelsAreBounded(t *testing.T) {
	m := New("v1")
	for i := range 3 * maxDeployments {
		m.Emit(event.StageLost{Deployment: fmt.Sprint("d", i)})
	}
	lost := 0
	for _, line := range told(t, m) {
		if strings.HasPrefix(line, "distorch_stages_lost_total{") {
			lost++
		}
		if strings.Contains(line, `"`+otherNames+`"`) && !strings.HasSuffix(line, fmt.Sprint(" ", 2*maxDeployments)) {
			t.Errorf("later deployments share a label: %s", line)
		}
	}
	if lost != maxDeployments+1 {
		t.Errorf("%d labels, want %d", lost, maxDeployments+1)
	}
}

// Clients choose names: those of no deployment have no label, and two runs of one name
// are two.
func TestNamesOfClients(t *testing.T) {
	m := New("v1")
	m.counted.known = func(name string) bool { return name == "d" }
	m.Emit(event.ForwardDone{Deployment: "nothing", Outcome: event.OutcomeRefused})
	for range 2 {
		m.Emit(event.RunBegan{Deployment: "d", Run: "1"})
	}
	m.Emit(event.RunBegan{Deployment: "later", Run: "1"})
	m.counted.known = nil // it is deployed now
	m.Emit(event.RunEnded{Deployment: "later", Run: "1"})
	m.Emit(event.RunEnded{Deployment: "d", Run: "1"})
	var got []string
	for _, line := range told(t, m) {
		if strings.HasPrefix(line, "distorch_runs_open{") || strings.Contains(line, "refused") {
			got = append(got, line)
		}
	}
	want := []string{
		`distorch_forwards_total{deployment="others",outcome="refused"} 1`, `distorch_runs_open{deployment="d"} 1`, `distorch_runs_open{deployment="others"} 0`,
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

func TestRemovedDeploymentsFreeTheirLabels(t *testing.T) {
	m := New("v1")
	current := "draining"
	m.counted.known = func(name string) bool { return name == current }
	m.Emit(event.RunBegan{Deployment: "draining", Run: "1"})
	for i := range 2 * maxDeployments {
		current = fmt.Sprint("short", i)
		m.Emit(event.RunBegan{Deployment: current, Run: "1"})
		m.Emit(event.ForwardDone{Deployment: current, Outcome: event.OutcomeDone})
		m.Emit(event.ForwardRepeated{Deployment: current})
		m.Emit(event.StageLost{Deployment: current})
		m.Emit(event.MemberLost{Deployment: current})
		m.Emit(event.RunEnded{Deployment: current, Run: "1"})
	}
	all := strings.Join(told(t, m), "\n")
	for text, want := range map[string]bool{
		`distorch_forwards_total{deployment="` + current + `",outcome="done"} 1`: true,
		`distorch_runs_open{deployment="draining"} 1`:                            true,
		`"short0"`:             false,
		`"` + otherNames + `"`: false,
	} {
		if strings.Contains(all, text) != want {
			t.Errorf("the metrics contain %s: %v, want %v", text, !want, want)
		}
	}
}

// What a part tells ends with it, and peers of one name are one.
func TestLevels(t *testing.T) {
	m := New("v1")
	remove := m.add(func(s *sample) {
		s.links([]transport.Traffic{{Peer: "1", Sent: 1}, {Peer: "2", Sent: 2, Received: 5}}, func(transport.NodeID) string { return "coordinator" })
	})
	want := []string{
		`distorch_build_info{version="v1"} 1`,
		`distorch_link_received_bytes_total{peer="coordinator"} 5`, `distorch_link_sent_bytes_total{peer="coordinator"} 3`,
	}
	if diff := cmp.Diff(want, told(t, m)); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	remove()
	if diff := cmp.Diff(want[:1], told(t, m)); diff != "" {
		t.Errorf("after the end (-want +got):\n%s", diff)
	}
}
