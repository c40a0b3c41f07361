// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agentlog

import (
	"fmt"
	"log/slog"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/base/nodename"
)

// newLog returns the loggers of a coordinator and an agent that share one file.
func newLog() (file *strings.Builder, coordinator, agent *slog.Logger) {
	file = &strings.Builder{}
	coordinator = slog.New(slog.NewTextHandler(file, nil))
	return file, coordinator, coordinator.With(Marker, true)
}

func TestOnlyAnAgentsErrorsKeepTheirText(t *testing.T) {
	file, coordinator, agent := newLog()
	const traceback = "Traceback:\n  File \"worker.py\", line 3\nNotImplementedError: a=b"
	coordinator.Warn("prompt finished", "why", "a secret prompt agent=true", "client", "secret", "traceback", "secret")
	agent.Info("weights loaded", "error", "secret level=WARN x")
	for step := range 3 {
		agent.Error("forward failed", "step", step, "label", "secret", "error", "NotImplementedError: a=b", "traceback", traceback)
	}
	got := Extract(nodename.Of("attic", "id"), file.String()+"panic: secret level=WARN x\n")
	if len(got) != 2 || strings.Contains(fmt.Sprint(got), "secret") || got[0].Text != "prompt finished" {
		t.Fatalf("got %v", got)
	}
	want := Entry{got[1].Time, nodename.Of("attic", "id"), "error", "forward failed; error: NotImplementedError: a=b", 3, traceback}
	if got[1] != want || got[1].Time.IsZero() {
		t.Errorf("got %v, want %v", got[1], want)
	}
}

func TestEntriesAreBounded(t *testing.T) {
	file, _, agent := newLog()
	long := strings.Repeat("x", 2*maxTracebackBytes)
	for i := range 2 * MaxEntries {
		agent.Warn("failed", "error", fmt.Sprint(i, long), "traceback", long+"last line")
	}
	got := Extract(nodename.Of("attic", "id"), file.String())
	if len(got) != MaxEntries || !strings.HasPrefix(got[0].Text, fmt.Sprint("failed; error: ", MaxEntries, "x")) {
		t.Fatalf("got %d entries, beginning with %.10s", len(got), got[0].Text)
	}
	if e := got[0]; len(e.Text) > maxTextBytes+len("…") || len(e.Traceback) > maxTracebackBytes || !strings.HasSuffix(e.Traceback, "last line") {
		t.Errorf("the text has %d bytes, and the traceback %d", len(e.Text), len(e.Traceback))
	}
}
