// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"bytes"
	"log/slog"
	"strings"
	"testing"
)

func TestPipeOutlastsBadLines(t *testing.T) {
	lines := []string{
		`{"python": "python"}`,
		strings.Repeat("[", 100_000),
		`{"value": "` + strings.Repeat("a", 3*maxMessageBytes) + `"}`,
		`{"action": ""}`,
	}
	var out bytes.Buffer
	options := newLocalSystem(t).Options
	options.Log = slog.New(slog.DiscardHandler)
	if err := ServePipe(t.Context(), options, strings.NewReader(strings.Join(lines, "\n")), &out); err != nil {
		t.Fatal(err)
	}
	replies := strings.Split(strings.TrimSpace(out.String()), "\n")
	if len(replies) != 3 {
		t.Fatalf("got %d replies, want 3", len(replies))
	}
	for i, reply := range replies {
		if isRefused := strings.Contains(reply, "a request must be"); isRefused != (i < 2) {
			t.Errorf("reply %d: %s", i, reply)
		}
	}
}
