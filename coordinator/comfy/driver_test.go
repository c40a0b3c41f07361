// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/event"
)

// scriptedFarm has workers whose runs can be adopted, their stored results, and a server that can be
// restarted. It runs in a synctest bubble.
type scriptedFarm struct {
	*fakeBackend
	faultyStorage
	t       *testing.T
	events  event.Sink
	results sync.Map // of FileRef
	copies  atomic.Int64
	server  *Server
	stop    func()
}

func newScriptedFarm(t *testing.T, workers int) *scriptedFarm {
	f := &scriptedFarm{fakeBackend: newFake(t, workers, succeed), t: t, stop: func() {}}
	f.faultyStorage.Store = blobstore.NewMemory()
	f.classes["TestFile"] = []byte(`{"input":{"required":{"file":["STRING"]}},"output":[],"output_node":true}`)
	t.Cleanup(func() { f.stop() })
	return f
}

// scriptedBackend is the Backend of one server.
type scriptedBackend struct {
	*fakeBackend
	farm   *scriptedFarm
	server *Server
}

type adoptedLease struct{ *fakeLease }

func (l adoptedLease) Run(ctx context.Context, sink Sink) error {
	return l.b.play(ctx, sink.(Journal).Prompt(), sink, l.asked)
}

func (b *scriptedBackend) Stat(_ context.Context, f FileRef) (StoredFile, error) {
	if _, ok := b.farm.results.Load(f); !ok {
		return StoredFile{}, fs.ErrNotExist
	}
	return StoredFile{File: f}, nil
}

// RetryWhenFull evicts every result that is not pinned.
func (b *scriptedBackend) RetryWhenFull(_ context.Context, _ int64, write func() error) error {
	if err := write(); !errors.Is(err, blobstore.ErrFull) {
		return err
	}
	for f := range b.farm.results.Range {
		if !b.server.Pinned(f.(FileRef)) {
			b.farm.results.Delete(f)
		}
	}
	return write()
}

// restart stops the present server and runs a new one.
func (f *scriptedFarm) restart() {
	f.stop()
	b := &scriptedBackend{fakeBackend: f.fakeBackend, farm: f}
	s, err := New(Config{Backend: b, Dir: f.t.TempDir(), Blobs: &f.faultyStorage, Records: faultyRecords{&f.db, &f.faultyStorage}, Events: f.events}.AcceptingAnyID())
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { s.user.Close() })
	b.server, f.server = s, s
	ctx, cancel := context.WithCancel(context.Background())
	var running sync.WaitGroup
	ready := make(chan struct{})
	running.Go(func() { _ = s.RunQueue(ctx, func() { close(ready) }) })
	f.stop = func() { cancel(); running.Wait() }
	<-ready
	synctest.Wait()
}

// call sends a request of the client "ada", who is an operator only for the routes of the whole queue.
func (f *scriptedFarm) call(method, path, body string) (status int, answer string) {
	h := f.server.Handler()
	if strings.HasPrefix(path, "/v1/") {
		h = f.server.FarmHandler()
	}
	w, ctx := httptest.NewRecorder(), WithCaller(f.t.Context(), "ada", strings.HasPrefix(path, "/v1/queue"))
	h.ServeHTTP(w, httptest.NewRequestWithContext(ctx, method, path, strings.NewReader(body)))
	return w.Code, w.Body.String()
}

// must is call for a request that succeeds. It returns when the server is idle.
func (f *scriptedFarm) must(method, path, body string) string {
	f.t.Helper()
	status, answer := f.call(method, path, body)
	if status >= http.StatusMultipleChoices {
		f.t.Fatalf("%s %s: %d %s", method, path, status, answer)
	}
	synctest.Wait()
	return answer
}

// filePrompt is a request for a prompt that names the input ID.png.
func filePrompt(id string) string {
	return fmt.Sprintf(`{"prompt":{"1":{"class_type":"TestFile","inputs":{"file":"%[1]s.png"}}},"prompt_id":%[1]q}`, id)
}

// fileBatch is a request for a batch whose prompts name the inputs NAME1.png and NAME2.png.
func fileBatch(name string) string {
	return fmt.Sprintf(`{"prompt":{"1":{"class_type":"TestFile","inputs":{"file":"%[1]s1.png"}}},
"vary":[{"node":"1","input":"file","values":["%[1]s1.png","%[1]s2.png"]}]}`, name)
}

func (f *scriptedFarm) batch(method, path, body string) (status batch.Status) {
	f.t.Helper()
	if err := json.Unmarshal([]byte(f.must(method, "/v1/batches"+path, body)), &status); err != nil {
		f.t.Fatal(err)
	}
	return status
}

// deliver stores a result under a new name and reports it.
func (f *scriptedFarm) deliver(ctx context.Context, p *Prompt, sink Sink) {
	if sink.(Journal).Checkpoint(ctx, json.RawMessage(`{}`)) != nil {
		return
	}
	name := fmt.Sprint("result", f.copies.Add(1), ".png")
	f.results.Store(FileRef{Name: name, Type: "output"}, true)
	say(sink, "executed", `{"node":"1","output":{"images":[{"filename":%q,"subfolder":"","type":"output"}]},"prompt_id":%q}`, name, p.ID)
}

// deliverAndWait makes each run deliver its result, and end with the next error of the returned channel.
func (f *scriptedFarm) deliverAndWait() chan<- error {
	ends := make(chan error)
	f.play = func(ctx context.Context, p *Prompt, sink Sink, _ <-chan struct{}) error {
		f.deliver(ctx, p, sink)
		select {
		case err := <-ends:
			return err
		case <-ctx.Done():
			return ctx.Err()
		}
	}
	return ends
}

func (f *scriptedFarm) wantPinned(file string, want bool) {
	f.t.Helper()
	ref, _ := ParseFileName(file, "input")
	if f.server.Pinned(ref) != want {
		f.t.Errorf("%s is pinned: %t, want %t", file, !want, want)
	}
}

func pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

func TestResultIsPinnedUntilItsPromptEnds(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newScriptedFarm(t, 1)
		ends := f.deliverAndWait()
		f.restart()
		f.must("POST", "/prompt", filePrompt("a"))
		f.must("POST", "/v1/queue/pause", "")
		ends <- ErrWorkerLost
		synctest.Wait()
		f.wantPinned("result1.png [output]", true)
		f.restart()
		f.wantPinned("result1.png [output]", true)
		f.must("POST", "/v1/queue/resume", "")
		f.faults.Store("put ", blobstore.ErrFull) // so the history entry evicts what it can
		ends <- nil
		synctest.Wait()
		if history := f.must("GET", "/history/a", ""); !strings.Contains(history, "result1.png") || !strings.Contains(history, "execution_success") {
			t.Errorf("history: %s", history)
		}
		if _, isStored := f.results.Load(FileRef{Name: "result1.png", Type: "output"}); !isStored {
			t.Error("the prompt succeeded, but its history entry has evicted its result")
		}
		f.wantPinned("result1.png [output]", false)
	})
}

func TestResultThatIsNoLongerStoredIsDeliveredAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newScriptedFarm(t, 1)
		ends := f.deliverAndWait()
		f.restart()
		f.must("POST", "/prompt", filePrompt("a"))
		f.results.Clear() // as in a backup without results
		f.restart()
		f.wantPinned("result1.png [output]", false)
		ends <- nil
		synctest.Wait()
		if history := f.must("GET", "/history/a", ""); !strings.Contains(history, "result2.png") || strings.Contains(history, "result1.png") {
			t.Errorf("history: %s", history)
		}
	})
}

func TestAdoptedPromptWithoutItsBodyKeepsItsOwner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newScriptedFarm(t, 1)
		f.deliverAndWait()
		f.restart()
		f.batch("POST", "", fileBatch("b"))
		f.stop()
		f.faults.Store("get batches/", blobstore.ErrNotFound)
		adopted := make(chan *Prompt, 1)
		f.play = func(_ context.Context, p *Prompt, _ Sink, _ <-chan struct{}) error {
			adopted <- p
			return nil
		}
		f.restart()
		if p := <-adopted; p.Owner != "client/ada" {
			t.Errorf("the results would belong to %q", p.Owner)
		}
	})
}

func TestInputIsPinnedOnceItsBodyCanBeRead(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newScriptedFarm(t, 1)
		f.restart()
		f.must("POST", "/v1/queue/pause", "")
		f.must("POST", "/prompt", filePrompt("a"))
		f.faults.Store("get "+bodiesPrefix, errors.New("input/output error"))
		f.restart()
		f.faults.Clear()
		pass(rereadInterval)
		f.wantPinned("a.png", true)
		f.wantPinned("other.png", false)
	})
}

func TestUnreadableDefinitionAffectsOnlyItsBatch(t *testing.T) {
	for _, fault := range []error{errors.New("input/output error"), errHangs} {
		synctest.Test(t, func(t *testing.T) {
			f := newScriptedFarm(t, 1)
			f.restart()
			f.must("POST", "/v1/queue/pause", "")
			bad := "/" + f.batch("POST", "", fileBatch("bad")).ID
			f.faults.Store("get batches"+bad, fault)
			f.restart()
			f.must("POST", "/v1/queue/resume", "")
			good := "/" + f.batch("POST", "", fileBatch("good")).ID
			pass(3 * maxReadWait)
			if status := f.batch("GET", good, ""); status.Done != 2 {
				t.Errorf("%v: the other batch is %+v", fault, status)
			}
			if status := f.batch("GET", bad, ""); status.Problem == "" {
				t.Errorf("%v: the batch reports no problem", fault)
			}
			pass(bodyTimeout)
			f.wantPinned("other.png", false)
			f.must("POST", "/v1/queue/pause", "")
			f.faults.Clear()
			pass(2 * bodyTimeout)
			f.wantPinned("bad2.png", true)
			f.must("POST", "/v1/queue/resume", "")
			if status := f.batch("GET", bad, ""); status.Done != 2 {
				t.Errorf("%v: after the fault the batch is %+v", fault, status)
			}
		})
	}
}

func TestRepeatedDeletionIsNotAcknowledgedBeforeItIsStored(t *testing.T) {
	for _, second := range [][2]string{{"/queue", `{"delete":["a"]}`}, {"/queue", `{"clear":true}`}, {"/api/jobs/a/cancel", ""}} {
		synctest.Test(t, func(t *testing.T) {
			f := newScriptedFarm(t, 0)
			f.restart()
			f.must("POST", "/prompt", filePrompt("a"))
			failure := make(lateError)
			time.AfterFunc(time.Second, func() { close(failure) })
			f.faults.Store("commit", failure)
			go f.call("POST", "/queue", `{"delete":["a"]}`)
			synctest.Wait()
			f.faults.Clear()
			f.must("POST", second[0], second[1])
			pass(time.Minute)
			if pending, _ := f.server.Waiting(); pending > 0 {
				t.Errorf("%s was acknowledged, but the prompt waits", second)
			}
		})
	}
}

func (*scriptedBackend) AbandonResults(...string) {}
