// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/coordinator/farm/queueview"
	"github.com/distorch/distorch/store/records"
)

// errHangs makes an operation of faultyStorage block until its context ends.
var errHangs = errors.New("hangs")

// lateError makes an operation of faultyStorage fail once the channel is closed.
type lateError chan struct{}

func (lateError) Error() string { return "fails late" }

// faultyStorage is a database and a blob store that outlive servers. Its faults are keyed by a prefix
// of "get KEY", "put KEY" or "commit".
type faultyStorage struct {
	blobstore.Store
	db     records.Memory
	faults sync.Map
}

type faultyRecords struct {
	*records.Memory
	storage *faultyStorage
}

func (s *faultyStorage) fault(ctx context.Context, operation string) (err error) {
	s.faults.Range(func(prefix, fault any) bool {
		if strings.HasPrefix(operation, prefix.(string)) {
			err = fault.(error)
		}
		return true
	})
	if errors.Is(err, errHangs) {
		<-ctx.Done()
		return ctx.Err()
	}
	if late, ok := errors.AsType[lateError](err); ok {
		<-late
	}
	return err
}

func (s *faultyStorage) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	if err := s.fault(ctx, "get "+key); err != nil {
		return nil, err
	}
	return s.Store.Get(ctx, key)
}

func (s *faultyStorage) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	if err := s.fault(ctx, "put "+key); err != nil {
		return err
	}
	return s.Store.Put(ctx, key, r, size)
}

func (r faultyRecords) Commit(ctx context.Context, changes []records.Change) error {
	if err := r.storage.fault(ctx, "commit"); err != nil {
		return err
	}
	return r.Memory.Commit(ctx, changes)
}

// start runs a server with one worker, whose prompts take 10 s.
func (s *faultyStorage) start(t *testing.T) *timedFarm {
	if s.Store == nil {
		s.Store = blobstore.NewMemory()
	}
	worker := &timedWorker{WorkerStatus: WorkerStatus{Name: "w"}, run: 10 * time.Second}
	return newTimedFarm(t, Config{Blobs: s, Records: faultyRecords{&s.db, s}}, worker)
}

func (f *timedFarm) request(method, path string, status int) string {
	f.t.Helper()
	h := f.server.Handler()
	if strings.HasPrefix(path, "/v1/") {
		h = f.server.FarmHandler()
	}
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequestWithContext(WithCaller(f.t.Context(), "a", true), method, path, http.NoBody))
	if w.Code != status {
		f.t.Fatalf("%s %s: %d %s", method, path, w.Code, w.Body)
	}
	synctest.Wait()
	return w.Body.String()
}

// wantBlocked checks that the metric and GET /v1/queue give one reason for all n prompts, and no end.
func (f *timedFarm) wantBlocked(reason string, n int) {
	f.t.Helper()
	blocked := f.server.BlockedByReason()
	maps.DeleteFunc(blocked, func(_ string, n int) bool { return n == 0 })
	if d := cmp.Diff(map[string]int{reason: n}, blocked); d != "" {
		f.t.Errorf("blocked prompts (-want +got):\n%s", d)
	}
	var q queueview.Queue
	answer := f.request("GET", "/v1/queue", http.StatusOK)
	if err := json.Unmarshal([]byte(answer), &q); err != nil {
		f.t.Fatal(err)
	}
	if troubles := q.Summary.Troubles; len(troubles) != 1 || troubles[0].Code != reason || q.Summary.Expected != nil {
		f.t.Errorf("want only the trouble %s, and no expected end: %+v", reason, q.Summary)
	}
	listed := f.request("GET", "/v1/prompts", http.StatusOK)
	for _, text := range []string{answer, listed} {
		if strings.Count(text, `"reason":"`+reason+`"`) != n || strings.Contains(text, `"expected"`) {
			f.t.Errorf("want %d prompts with the reason %s, and no expected end: %s", n, reason, text)
		}
	}
}

func (f *timedFarm) wantCompleted(n int) {
	f.t.Helper()
	if jobs := f.request("GET", "/api/jobs", http.StatusOK); strings.Count(jobs, `"completed"`) != n {
		f.t.Errorf("want %d completed prompts: %s", n, jobs)
	}
}

// leaveWaiting leaves a1 and a2 in the history and a3 to a5 in a paused queue. It returns the keys
// of a1's history entry and of a3's body.
func (s *faultyStorage) leaveWaiting(t *testing.T) (entry, body string) {
	f := s.start(t)
	f.submit("a", 2)
	f.pass(time.Minute)
	f.request("POST", "/v1/queue/pause", http.StatusOK)
	f.submit("a", 3)
	f.wantBlocked(queueview.ReasonQueuePaused, 3)
	queued, _, _ := f.server.lookUp("a3")
	f.stop()
	return historyPrefix + string(f.server.history.at("a1").digest), bodiesPrefix + string(queued[0].digest)
}

func TestOneUnreadableBlobAffectsOnlyItsPrompt(t *testing.T) {
	for name, fault := range map[string]error{
		"read error": errors.New("input/output error"), "status 500": fmt.Errorf("%w: 500", blobstore.ErrUnreachable), "no answer": errHangs,
	} {
		for _, isCancelled := range []bool{false, true} {
			t.Run(fmt.Sprint(name, ", cancelled: ", isCancelled), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					s := &faultyStorage{}
					entry, body := s.leaveWaiting(t)
					s.faults.Store("get "+entry, fault)
					s.faults.Store("get "+body, fault)
					f := s.start(t)
					if q := f.request("GET", "/queue", http.StatusOK); strings.Count(q, "TestSampler") != 2 || !strings.Contains(q, `"a3",{}`) {
						t.Errorf("GET /queue: %s", q)
					}
					if h := f.request("GET", "/history", http.StatusOK); strings.Contains(h, `"a1"`) || !strings.Contains(h, `"a2"`) {
						t.Errorf("GET /history: %s", h)
					}
					f.request("POST", "/v1/queue/resume", http.StatusOK)
					f.pass(25 * time.Second)
					f.wantOrder("a4@w a5@w")
					f.wantCompleted(3)
					f.wantBlocked(queueview.ReasonUnreadable, 1)
					f.request("GET", "/api/jobs/a3", http.StatusOK)
					if f.server.Pinned(FileRef{Name: "other.png", Type: "input"}) {
						t.Error("an unrelated file is pinned")
					}
					want := 5
					if isCancelled {
						want--
						f.request("POST", "/v1/prompts/a3/cancel", http.StatusOK)
					}
					s.faults.Clear()
					f.pass(2 * time.Minute)
					f.wantCompleted(want)
					if pending, running := f.server.Waiting(); pending+running > 0 {
						t.Errorf("%d prompts are left", pending+running)
					}
				})
			})
		}
	}
}

func TestUnreadableBodyDoesNotPinEveryFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &faultyStorage{}
		s.leaveWaiting(t)
		s.faults.Store("get "+bodiesPrefix, errors.New("permission denied"))
		if s.start(t).server.Pinned(FileRef{Name: "other.png", Type: "input"}) {
			t.Error("an unrelated file is pinned")
		}
	})
}

func TestOutageOfTheBlobStoreKeepsTheOrder(t *testing.T) {
	for _, fault := range []error{blobstore.ErrUnreachable, errHangs} {
		synctest.Test(t, func(t *testing.T) {
			s := &faultyStorage{}
			s.leaveWaiting(t)
			s.faults.Store("get ", fault)
			f := s.start(t)
			f.pass(time.Minute)
			f.request("POST", "/v1/queue/resume", http.StatusOK)
			f.pass(2 * time.Minute)
			f.wantBlocked(queueview.ReasonStorageUnreachable, 3)
			f.request("GET", "/history", http.StatusServiceUnavailable)
			s.faults.Clear()
			f.pass(3 * time.Minute)
			f.wantOrder("a3@w a4@w a5@w")
			f.wantCompleted(5)
		})
	}
}

func TestOutcomeThatCannotBeStoredIsReported(t *testing.T) {
	for _, tc := range []struct {
		operation string
		fault     error
		reason    string
	}{
		{"put " + historyPrefix, blobstore.ErrUnreachable, queueview.ReasonStorageUnreachable},
		{"commit", errors.New("etcd is out of space"), queueview.ReasonEtcdUnavailable},
		{"commit", errHangs, queueview.ReasonEtcdUnavailable},
	} {
		synctest.Test(t, func(t *testing.T) {
			s := &faultyStorage{}
			f := s.start(t)
			f.submit("a", 1)
			f.pass(time.Minute)
			f.submit("a", 3)
			s.faults.Store(tc.operation, tc.fault)
			f.pass(time.Minute)
			f.wantBlocked(tc.reason, 3)
			if s.faults.Clear(); !errors.Is(tc.fault, errHangs) {
				f.pass(time.Minute)
				f.wantCompleted(4)
			}
		})
	}
}

func TestPromptsEndWhileTheBlobStoreIsFull(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := &faultyStorage{}
		f := s.start(t)
		f.submit("a", 3)
		s.faults.Store("put ", blobstore.ErrFull)
		f.pass(time.Minute)
		f.wantCompleted(3)
		want := f.request("GET", "/history", http.StatusOK)
		f.stop()
		if got := s.start(t).request("GET", "/history", http.StatusOK); got != want {
			t.Errorf("history after a restart:\n%s\nwant\n%s", got, want)
		}
	})
}

func TestLeaseReportsAStallAndOverridesASuccess(t *testing.T) {
	stalled, proceed := make(chan struct{}), make(chan struct{})
	s, base := serve(t, Config{Backend: newFake(t, 1, func(ctx context.Context, p *Prompt, sink Sink, asked <-chan struct{}) error {
		succeed(ctx, p, sink, asked)
		sink.ReportStall(blobstore.ErrFull)
		close(stalled)
		<-proceed
		return &PromptError{Type: "storage_full", Message: "no space"}
	})})
	post(t, base+"/prompt", imagePrompt("a", ""), http.StatusOK)
	<-stalled
	if blocked := s.BlockedByReason(); blocked[queueview.ReasonStorageFull] != 1 {
		t.Errorf("blocked prompts: %v", blocked)
	}
	close(proceed)
	if r := waitRecord(t, s, "a"); r.job.status != jobFailed || strings.Contains(string(r.status), "execution_success") {
		t.Errorf("status %s", r.status)
	}
}

func TestNewWorkerIsNotCalledUnresponsive(t *testing.T) {
	got := describeAbsence([]WorkerStatus{{Name: "attic", Problem: "connection refused"}, {Name: "loft"}})
	if want := "worker attic does not answer, worker loft is connecting"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}
