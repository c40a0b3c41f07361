// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import (
	"fmt"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/event"
)

func TestAdviceFollowsTheCause(t *testing.T) {
	lost := func(cause event.Cause) event.Event {
		return event.DeviceChanged{On: den, Device: "cpu", Lost: "x", Cause: cause}
	}
	stalled := event.NodeChanged{On: den, Change: event.NodeUnreachable, Stalled: true}
	for want, events := range map[string][]event.Event{
		"fill its GPU or RAM": {stalled},
		"is on and connected": {stalled, unreachable},
		"made no progress":    {event.PlanChanged{Deployment: "flux", Cause: event.CauseUnreachable, FailedNode: "den", Stalled: true}},
		"suspends Python":     {lost(event.CauseWorkerFrozen)},
		"ran out of RAM":      {lost(event.CauseWorkerFrozen), lost(event.CauseWorkerExited)},
		"worker hung":         {lost(event.CauseHung)},
		"The device failed":   {lost("")},
	} {
		entries := logOf(t, events...).Page(Query{Limit: defaultLimit}, start).Entries
		if len(entries) != len(events) || !strings.Contains(entries[0].Cause+entries[0].Fix, want) {
			t.Errorf("want %q in the newest of %d entries: %+v", want, len(events), entries)
		}
	}
}

func TestDifferentObjectsAreNotFolded(t *testing.T) {
	var events []event.Event
	for i := range 2 * foldAfter {
		events = append(events, event.PromptQueued{Prompt: fmt.Sprint("p", i)})
	}
	for range foldAfter {
		events = append(events, TokenChanged{Role: "agent"})
	}
	events = append(events, TokenChanged{Role: "agent", Revoked: true}, TokenChanged{Role: "coordinator"})
	if entries := logOf(t, events...).Entries(); len(entries) != len(events) {
		t.Errorf("%d events have %d entries:\n%s", len(events), len(entries), strings.Join(summarise(entries), "\n"))
	}
}

func TestCauseHasNoRPCPrefix(t *testing.T) {
	failed := event.ForwardDone{Deployment: "flux", Outcome: event.OutcomeFailed, Why: "rpc error: code = NotFound desc = there is no deployment flux"}
	if got, want := logOf(t, failed).Entries()[0].Cause, "There is no deployment flux."; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
