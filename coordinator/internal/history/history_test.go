// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package history

import (
	"bytes"
	"encoding/json"
	"fmt"
	"log/slog"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/internal/base/nodename"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

var (
	start = time.Date(2026, 5, 1, 12, 0, 0, 0, time.UTC)
	den   = nodename.Of("den", "n-den")
	quiet = slog.New(slog.DiscardHandler)

	unreachable = event.NodeChanged{On: den, Change: event.NodeUnreachable, Why: "no heartbeat for 3s"}
	stageLost   = event.StageLost{Deployment: "flux", Epoch: 1, On: den, Why: "the connection broke"}
	failedOver  = event.PlanChanged{Deployment: "flux", Epoch: 2, Cause: event.CauseUnreachable, Why: "node den cannot be reached at den:1: refused", FailedNode: "den", Nodes: []string{"studio", "attic"}}
	repeated    = event.ForwardRepeated{Deployment: "flux", Step: 6}
	continued   = event.ForwardDone{Deployment: "flux", Step: 6, Outcome: event.OutcomeDone, Repeats: 1, Seconds: 4.2}
	unplaced    = event.PlanChanged{Deployment: "flux", Epoch: 2, Cause: event.CauseLeft, Why: "node den left the cluster", FailedNode: "den", NoRoom: "it needs 24 GB"}
)

func TestOnlyLackOfMemoryIsAnEviction(t *testing.T) {
	const raw = "node attic lost device cpu: torch worker: the device was lost: it ended: signal: killed"
	page := logOf(t,
		event.PlanChanged{Deployment: "a", Cause: event.CauseUnloaded, Why: "wan needed its memory"},
		event.PlanChanged{Deployment: "b", Cause: event.CauseUnloaded, Trigger: event.CauseChanged, Why: "the deployment changed"},
		event.PlanChanged{Deployment: "c", Cause: event.CauseUnloaded, Trigger: event.CauseDevice, Why: raw, FailedNode: "attic", FailedDevice: "cpu"},
	).Page(Query{Limit: defaultLimit}, start)
	if want := "1 eviction in the last 24 hours."; page.Headline != want {
		t.Errorf("got %q, want %q", page.Headline, want)
	}
	if e := page.Entries[0]; e.Cause != "Machine attic lost device cpu." || e.Machine != "attic" || !strings.Contains(e.Events[0].Text, raw) {
		t.Errorf("the cause must be a sentence, and the event must keep the error: %+v", e)
	}
}

// process numbers its events like a journal, gap apart.
type process struct {
	name     string
	gap      time.Duration
	sequence uint64
}

func (p *process) emit(t *testing.T, events ...event.Event) (out []*pb.EventRecord) {
	t.Helper()
	for _, e := range events {
		fields, err := json.Marshal(e)
		if err != nil {
			t.Fatal(err)
		}
		p.sequence++
		out = append(out, &pb.EventRecord{
			UnixNanos: start.Add(time.Duration(p.sequence) * p.gap).UnixNano(), From: p.name, Incarnation: p.name, Sequence: p.sequence,
			Kind: e.Kind(), Level: int32(e.Level()), Text: e.Text(), Fields: fields,
		})
	}
	return out
}

func logOf(t *testing.T, events ...event.Event) *Log {
	t.Helper()
	l := New()
	l.Add((&process{name: "c", gap: time.Second}).emit(t, events...))
	return l
}

func summarise(entries []Entry) (out []string) {
	for _, e := range entries {
		out = append(out, fmt.Sprintf("%s %s: %s | %s | %s | %s", e.Level, e.Category, e.Title, e.Cause, e.Outcome, e.Command))
	}
	return out
}

func TestEntriesJoinCauses(t *testing.T) {
	const failover = "warning failover: Deployment flux failed over to studio and attic | Machine den stopped answering. | The run continued: step 7 was repeated and took 4.2 s in all. | "
	loaded := event.WeightsLoaded{Deployment: "flux", Epoch: 2, On: nodename.Of("attic", ""), Seconds: 3}
	for name, tc := range map[string]struct {
		events   []event.Event
		want     []string
		headline string
	}{
		"nothing": {nil, nil, "Nothing has happened yet."},
		"failover": {
			[]event.Event{stageLost, unreachable, failedOver, loaded, repeated, continued, event.StepSlow{Deployment: "flux", Step: 6}},
			[]string{"warning machine: Machine den stopped answering | No heartbeat for 3s. |  | distorch nodes", failover},
			"1 failover in the last 24 hours.",
		},
		"the plan comes before the loss": {[]event.Event{failedOver, stageLost, repeated, continued}, []string{failover}, "1 failover in the last 24 hours."},
		"two failovers": {
			[]event.Event{stageLost, failedOver, continued, event.StageLost{Deployment: "flux", Epoch: 2, On: nodename.Of("attic", ""), Why: "it is silent"}},
			[]string{"warning failover: Deployment flux lost its stage on attic | Machine attic failed: it is silent. |  | ", failover},
			"2 failovers in the last 24 hours.",
		},
		"nowhere to go": {
			[]event.Event{stageLost, unplaced},
			[]string{"error failover: Deployment flux does not fit on the available machines | Machine den left the cluster. | It needs 24 GB. | distorch status flux"},
			"1 failover in the last 24 hours.",
		},
		"placed again": {
			[]event.Event{unplaced, event.PlanChanged{Deployment: "flux", Epoch: 3, Cause: event.CauseRoom, Why: "it could not be placed before", Nodes: []string{"den"}}},
			[]string{"warning failover: Deployment flux failed over to den | Machine den left the cluster. | It had no plan for 1.0 s. | "},
			"1 failover in the last 24 hours.",
		},
		"a machine returns": {
			[]event.Event{unreachable, event.NodeChanged{On: den, Change: event.NodeLeft}, event.NodeChanged{On: den, Change: event.NodeJoined}},
			[]string{"info machine: Machine den joined |  |  | ", "warning machine: Machine den stopped answering | No heartbeat for 3s. | It was back after 2.0 s. | "},
			"1 problem in the last 24 hours.",
		},
		"a token, and no entry for a check's deployment": {
			[]event.Event{TokenChanged{Role: "client", Client: "laptop"}, event.PlanChanged{Deployment: "check-flux-b6zudg2q", Cause: event.CauseFirst}},
			[]string{"info access: A token for client laptop was created |  |  | "},
			"No failover, eviction or slow step in the last 24 hours.",
		},
		"first plan": {
			[]event.Event{event.PlanChanged{Deployment: "flux", Epoch: 2, Cause: event.CauseFirst, Nodes: []string{"attic"}}, loaded, event.WeightsLoaded{Deployment: "flux", Epoch: 2, Seconds: 1}},
			[]string{"info plan: Deployment flux was placed on attic |  | The weights were loaded in 3.0 s. | "},
			"No failover, eviction or slow step in the last 24 hours.",
		},
		"eviction and slow step": {
			[]event.Event{
				event.PlanChanged{Deployment: "flux", Cause: event.CauseEvicted, Why: "wan needed its memory"},
				event.StepSlow{Deployment: "wan", Step: 2, Seconds: 31, ExpectedSeconds: 20, Cause: "den computed 11 s longer than usual"},
			},
			[]string{
				"warning slow_step: Step 3 of wan took 31 s instead of 20 s | den computed 11 s longer than usual. |  | ",
				"info eviction: Deployment flux was evicted from the GPUs to RAM | wan needed its memory. |  | ",
			},
			"1 eviction and 1 slow step in the last 24 hours.",
		},
	} {
		p := logOf(t, tc.events...).Page(Query{Limit: 10}, start)
		if diff := cmp.Diff(tc.want, summarise(p.Entries)); diff != "" || p.Headline != tc.headline {
			t.Errorf("%s: headline %q, want %q; entries (-want +got):\n%s", name, p.Headline, tc.headline, diff)
		}
	}
	if got := logOf(t, failedOver).Page(Query{Limit: 1}, start.Add(25*time.Hour)).Headline; !strings.HasPrefix(got, "No failover") {
		t.Errorf("a day later the headline is %q", got)
	}
}

func TestUnplacedIsATroubleUntilItIsResolved(t *testing.T) {
	for name, tc := range map[string]struct {
		next event.Event
		want int
	}{
		"still unplaced": {event.PlanChanged{Deployment: "flux", Cause: event.CauseRoom, NoRoom: "it needs 24 GB"}, 1},
		"a late loss":    {stageLost, 1},
		"placed":         {event.PlanChanged{Deployment: "flux", Epoch: 3, Cause: event.CauseRoom}, 0},
		"removed":        {event.PlanChanged{Deployment: "flux", Cause: event.CauseRemoved}, 0},
	} {
		l := New()
		l.Add((&process{name: "c", gap: time.Hour}).emit(t, unplaced, tc.next))
		if got := l.Page(Query{Limit: 1}, start).Troubles; len(got) != tc.want {
			t.Errorf("%s: troubles %v, want %d", name, got, tc.want)
		}
	}
}

func TestPagesAndFilters(t *testing.T) {
	events := []event.Event{unreachable, failedOver}
	for i := range 5 {
		events = append(events, event.PlanChanged{Deployment: fmt.Sprint("m", i), Cause: event.CauseEvicted})
	}
	l := logOf(t, events...)
	for query, want := range map[string]int{"": 7, "category=eviction": 5, "level=warning": 2, "machine=den": 2, "machine=attic": 1, "deployment=m3": 1, "deployment=none": 0} {
		values, _ := url.ParseQuery(query + "&limit=2")
		q, err := ParseQuery(values)
		if err != nil {
			t.Fatal(err)
		}
		seen := map[string]bool{}
		for more := true; more; {
			p := l.Page(q, start)
			for _, e := range p.Entries {
				seen[e.ID] = true
			}
			if p.Total != want || len(p.Entries) > 2 {
				t.Fatalf("%s: %d entries of %d, want at most 2 of %d", query, len(p.Entries), p.Total, want)
			}
			q.Before, more = p.Next, p.Next != ""
		}
		if len(seen) != want {
			t.Errorf("%s: the pages have %d entries, want %d", query, len(seen), want)
		}
	}
	for name, value := range map[string]string{"limit": "201", "category": "<b>", "level": "loud", "before": "yesterday"} {
		if _, err := ParseQuery(url.Values{name: {value}}); err == nil || !strings.HasPrefix(err.Error(), name) {
			t.Errorf("%s=%s: %v", name, value, err)
		}
	}
}

// Three seconds of 10,000 events a second: half of them repeats, half about ever new deployments.
func TestFloodIsBounded(t *testing.T) {
	l, dir, p := New(), t.TempDir(), &process{name: "c", gap: 100 * time.Microsecond}
	f := Load(l, dir, quiet)
	l.Add(p.emit(t, failedOver))
	const batches, pairs = 12, 1250
	for batch := range batches {
		var events []event.Event
		for i := range pairs {
			events = append(events, event.MemoryLent{On: den}, event.PlanChanged{Deployment: fmt.Sprint("m", batch, "-", i), Cause: event.CauseEvicted})
		}
		l.Add(p.emit(t, events...))
		f.save()
		if info, err := os.Stat(f.path); err != nil || info.Size() > 2*maxAppended+1<<20 {
			t.Fatalf("the file after batch %d: %v, %v", batch, info, err)
		}
	}
	restarted := New()
	Load(restarted, dir, quiet)
	for _, l := range []*Log{l, restarted} {
		if len(l.records) != maxRecords || len(l.bursts) > maxRecords || l.Page(Query{Category: Failover}.withLimit(), start).Total != 1 {
			t.Errorf("%d records and %d bursts, or the failover is gone", len(l.records), len(l.bursts))
		}
		var lent uint64
		for _, e := range l.Page(Query{Category: Machine}.withLimit(), start).Entries {
			lent += e.Count
		}
		if lent != batches*pairs {
			t.Errorf("the folded entries count %d repeats, want %d", lent, batches*pairs)
		}
	}
}

func (q Query) withLimit() Query {
	q.Limit = maxLimit
	return q
}

func TestRestartAddsNoDuplicates(t *testing.T) {
	l, dir, p := New(), t.TempDir(), &process{name: "den"} // all events have one time
	f := Load(l, dir, quiet)
	journal := p.emit(t, unreachable, event.MemoryLent{On: den, Bytes: 1}, event.MemoryLent{On: den, Bytes: 2})
	l.Add(journal[:1])
	f.save()
	l.Add(journal)
	f.save() // appends
	journal = append(journal, p.emit(t, failedOver)...)
	l.Add(journal) // and is killed before it saves

	l = New()
	Load(l, dir, quiet)
	if n := len(l.Events()); n != 3 {
		t.Errorf("%d events were saved, want 3", n)
	}
	l.Add(journal)
	l.Add(l.Events()) // as another coordinator has them
	if recorded, merged := len(l.Events()), len(l.Complete(journal[2:])); recorded != 4 || merged != 4 {
		t.Errorf("%d recorded and %d merged events, want 4", recorded, merged)
	}
}

func TestDamagedFile(t *testing.T) {
	for name, tc := range map[string]struct {
		damage func([]byte) []byte
		want   int
	}{
		"torn":        {func(b []byte) []byte { return b[:bytes.Index(b, []byte("plan_changed"))] }, 2},
		"flipped bit": {func(b []byte) []byte { return bytes.Replace(b, []byte("broke"), []byte("brnke"), 1) }, 2},
		"zeros":       {func(b []byte) []byte { return make([]byte, len(b)) }, 0},
	} {
		l, dir := logOf(t, stageLost, unreachable, failedOver), t.TempDir()
		f := Load(l, dir, quiet)
		f.save()
		data, err := os.ReadFile(f.path)
		if err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(f.path, tc.damage(data), 0o600); err != nil {
			t.Fatal(err)
		}
		var logged bytes.Buffer
		l = New()
		f = Load(l, dir, slog.New(slog.NewTextHandler(&logged, nil)))
		l.Add((&process{name: "later", gap: time.Hour}).emit(t, continued))
		f.save()
		l = New()
		Load(l, dir, quiet)
		if n := len(l.Events()); n != tc.want+1 || !strings.Contains(logged.String(), "damaged") {
			t.Errorf("%s: %d events, want %d; logged %q", name, n, tc.want+1, &logged)
		}
	}
}

func TestUnwritableDisk(t *testing.T) {
	dir := filepath.Join(t.TempDir(), "history")
	if err := os.WriteFile(dir, nil, 0o600); err != nil { // a file in the folder's place
		t.Fatal(err)
	}
	l := logOf(t, failedOver)
	f := Load(l, dir, quiet)
	if saved, p := f.save(), l.Page(Query{Limit: 1}, start); saved || len(p.Troubles) != 1 || len(p.Entries) != 1 {
		t.Errorf("saved %v, page %+v", saved, p)
	}
	if err := os.Remove(dir); err != nil {
		t.Fatal(err)
	}
	saved, restarted := f.save(), New()
	Load(restarted, dir, quiet)
	if !saved || len(l.troubles()) != 0 || len(restarted.Events()) != 1 {
		t.Errorf("afterwards: saved %v, troubles %v, %d events", saved, l.troubles(), len(restarted.Events()))
	}
}

func TestOversizedAndUnknownEvents(t *testing.T) {
	huge := failedOver
	huge.Why = strings.Repeat("é", 1<<16)
	l := logOf(t, huge)
	l.Add([]*pb.EventRecord{{UnixNanos: 1, From: "old", Kind: "future", Text: "something new", Fields: []byte("{")}})
	for _, e := range l.Events() {
		if data, err := proto.Marshal(e); err != nil || len(data) > maxTextBytes+maxFieldsBytes+1<<10 {
			t.Errorf("%s has %d bytes: %v", e.Kind, len(data), err)
		}
	}
	if got := l.Entries(); got[0].Category != Failover || got[1].Category != Other || got[1].Title != "something new" {
		t.Errorf("entries: %.200q", summarise(got))
	}
}

func TestRetryIsNoFailover(t *testing.T) {
	if e := explain([]*record{{Kind: continued.Kind()}})[0]; e.Category != Prompt {
		t.Errorf("a retry without a lost machine has the category %v", e.Category)
	}
}
