// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
)

// documents returns the decompressed blobs under a prefix, by key.
func (s *site) documents(prefix string) map[string]string {
	s.t.Helper()
	all := map[string]string{}
	err := s.blobs.List(s.t.Context(), prefix, func(info blobstore.Info) error {
		blob, err := s.blobs.Get(s.t.Context(), info.Key)
		if errors.Is(err, blobstore.ErrNotFound) { // collected meanwhile
			return nil
		}
		if err != nil {
			return err
		}
		defer blob.Close()
		z, err := gzip.NewReader(blob)
		if err != nil {
			return err
		}
		document, err := io.ReadAll(z)
		all[info.Key] = string(document)
		return err
	})
	if err != nil {
		s.t.Fatal(err)
	}
	return all
}

func TestRestartKeepsEveryAnswer(t *testing.T) {
	s := newSite(t)
	d := s.start()
	for _, id := range []string{"h0", "h1", "h2", "h3"} { // the history holds three
		d.post("/prompt", submission(id, "last", ""))
		d.outcome(id)
	}
	d.post("/history", `{"delete":["h2"]}`)
	d.pause(true)
	d.post("/prompt", submission("a", "last", `,"extra_data":{"extra_pnginfo":{"workflow":{"id":"w1","nan":1e999}}}`))
	d.post("/prompt", submission("b", "last", `,"front":true`))
	d.post("/prompt", submission("c", "last", `,"number":2.5`))
	d.post("/prompt", submission("deleted", "last", ""))
	d.post("/queue", `{"delete":["deleted"]}`)
	before := map[string]string{}
	for _, path := range []string{"/queue", "/prompt", "/history", "/history/h1", "/api/jobs", "/api/jobs/a", "/api/jobs/h3"} {
		before[path] = d.get(path)
	}
	expectCounts(t, before["/api/jobs"], map[string]int{`"pending"`: 3, `"completed"`: 2, `"workflow_id":"w1"`: 1})
	d.kill()
	d = s.start()
	for path, want := range before {
		if got := d.get(path); got != want {
			t.Errorf("%s after the restart:\n%s\nwant\n%s", path, got, want)
		}
	}
	expectCounts(t, d.post("/prompt", submission("next", "last", "")), map[string]int{`"number":7`: 1})
	d.pause(false)
	expectCounts(t, d.outcome("next")+d.outcome("a"), map[string]int{`"status_str":"success"`: 2})

	d.pause(true)
	d.post("/prompt", submission("cleared", "last", ""))
	d.post("/queue", `{"clear":true}`)
	d.post("/history", `{"clear":true}`)
	d.kill()
	expectCounts(t, s.start().get("/api/jobs"), map[string]int{`"total":0`: 1})
	s.await("the collection of all blobs", func() bool { return len(s.documents("bodies/"))+len(s.documents("history/")) == 0 })
}

// TestAdoption checks that a prompt runs once and delivers each output once, however often the
// coordinator restarts and whenever its client reconnects.
func TestAdoption(t *testing.T) {
	for _, endsWhileDown := range []bool{false, true} {
		t.Run(fmt.Sprint("ends while down: ", endsWhileDown), func(t *testing.T) {
			s := newSite(t)
			d := s.start()
			d.post("/prompt", submission("a", "slow", ""))
			d.post("/prompt", submission("b", "last", ""))
			s.awaitSlow()
			s.await("the first output", func() bool { return s.db.contains("outputs/") })
			for range 3 { // more than its attempts
				if err := d.stop(); err != nil {
					t.Fatal(err)
				}
				d = s.start()
				expectCounts(t, d.get("/api/jobs"), map[string]int{`"in_progress"`: 1, `"pending"`: 1})
			}
			d.kill()
			if endsWhileDown {
				s.proceed <- struct{}{}
				worker := &dispatcher{site: s, url: s.worker.URL()}
				s.await("the worker's history", func() bool { return worker.get("/api/history") != "{}" })
			}
			d = s.start()
			s.proceed <- struct{}{}
			expectCounts(t, d.outcome("a"), map[string]int{
				`"status_str":"success"`: 1, "firsta_00001_.png": 1, "lasta_00001_.png": 1, `"execution_start"`: 1, `"execution_success"`: 1,
			})
			expectCounts(t, d.listen()(), map[string]int{"firsta_": 0, "lasta_00001_.png": 1, `"execution_success"`: 1, `{"node":null,"prompt_id":"a"}`: 1})
			d.get("/view?filename=firsta_00001_.png")
			d.outcome("b")
			if n := len(s.worker.Prompts()); n != 2 {
				t.Errorf("the worker got %d prompts, want 2", n)
			}
		})
	}
}

func TestAttemptsCountAcrossRestarts(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.post("/prompt", submission("a", "slow", ""))
	s.awaitSlow()
	d.kill()
	s.worker.Kill()
	s.startWorker() // which does not know the prompt
	d = s.start()
	s.awaitSlow()
	d.kill()
	s.worker.Kill() // and stays away
	expectCounts(t, s.start().outcome("a"), map[string]int{"2 workers were lost": 1})
}

// TestCrashBeforeTheWorkerIsAsked restarts from a record that names a prompt which the worker never got.
func TestCrashBeforeTheWorkerIsAsked(t *testing.T) {
	s := newSite(t)
	s.db.refuse = func(changes []records.Change) error {
		for _, c := range changes {
			if strings.Contains(string(c.Value), `"checkpoint"`) {
				s.db.values[c.Key] = c.Value
				return errors.New("the process dies")
			}
		}
		return nil
	}
	d := s.start()
	d.post("/prompt", submission("a", "slow", ""))
	s.await("the checkpoint", func() bool { return s.db.contains(`"checkpoint"`) })
	d.kill()
	if n := len(s.worker.Prompts()); n != 0 {
		t.Fatalf("the worker got %d prompts before the checkpoint was confirmed", n)
	}
	s.db.locked(func() { s.db.refuse = nil })
	s.start()
	s.awaitSlow()
	if s.db.contains(`"attempts"`) {
		t.Error("the restart counted as an attempt")
	}
}

func TestTwoDispatchersEndAPromptOnce(t *testing.T) {
	s := newSite(t)
	deposed := s.start()
	frames := deposed.listen()
	deposed.post("/prompt", submission("a", "slow", ""))
	s.awaitSlow()
	d := s.start()
	s.proceed <- struct{}{}
	expectCounts(t, d.outcome("a"), map[string]int{`"status_str":"success"`: 1})
	expectCounts(t, frames(), map[string]int{`"execution_start"`: 1, `"execution_success"`: 0, `{"node":null`: 0})
	if err := deposed.stop(); !errors.Is(err, records.ErrFenced) {
		t.Errorf("the deposed server ended with %v", err)
	}
	s.db.locked(func() {
		if s.db.outcomes != 1 {
			t.Errorf("%d outcomes were recorded", s.db.outcomes)
		}
	})
}

func TestEndIsRetriedAndReportedOnceDurable(t *testing.T) {
	s := newSite(t)
	refusals := make(chan struct{}, 100)
	s.db.refuse = func(changes []records.Change) error {
		if slices.ContainsFunc(changes, func(c records.Change) bool { return strings.HasPrefix(c.Key, "history/") }) {
			refusals <- struct{}{}
			return errors.New("etcd is out of space")
		}
		return nil
	}
	d := s.start()
	frames := d.listen()
	d.post("/prompt", submission("a", "last", ""))
	s.await("a retry", func() bool { return len(refusals) >= 2 })
	expectCounts(t, d.get("/api/jobs"), map[string]int{`"in_progress"`: 1})
	d.kill()
	expectCounts(t, frames(), map[string]int{`"executed"`: 2, `"execution_success"`: 0})
	d = s.start()
	s.db.locked(func() { s.db.refuse = nil })
	expectCounts(t, d.listen()(), map[string]int{`"executed"`: 0, `"execution_success"`: 1})
	expectCounts(t, d.outcome("a"), map[string]int{"_00001_.png": 2})
}

func TestInterruptSurvivesRestart(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.post("/prompt", submission("a", "slow", ""))
	s.awaitSlow()
	s.blobs.err.Store(&blobstore.ErrUnreachable) // so the prompt cannot end yet
	d.post("/interrupt", "")
	d.kill()
	s.blobs.err.Store(nil)
	s.worker.Kill()
	s.startWorker()
	expectCounts(t, s.start().outcome("a"), map[string]int{`"execution_interrupted"`: 1})
	if n := len(s.worker.Prompts()); n != 0 {
		t.Errorf("the interrupted prompt was sent to a worker %d times", n)
	}
}

func TestRefusalsAcceptNothing(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.pause(true)
	d.post("/prompt", submission("kept", "last", ""))
	refused := func(extra string, status int, text string) {
		t.Helper()
		expectCounts(t, d.call(http.MethodPost, "/prompt", submission("refused", "last", extra), status), map[string]int{text: 1})
	}
	s.blobs.err.Store(&blobstore.ErrFull)
	refused("", http.StatusInsufficientStorage, "the blob store is full")
	s.blobs.err.Store(&blobstore.ErrUnreachable)
	refused("", http.StatusServiceUnavailable, "the blob store is unreachable")
	s.blobs.err.Store(nil)
	refused(`,"client_id":"`+strings.Repeat("x", 5000)+`"`, http.StatusBadRequest, "shorten them")
	s.db.locked(func() { s.db.refuse = func([]records.Change) error { return errors.New("etcd is out of space") } })
	refused("", http.StatusServiceUnavailable, "etcd is out of space")
	d.call(http.MethodPost, "/queue", `{"clear":true}`, http.StatusServiceUnavailable)
	s.db.locked(func() { s.db.refuse, s.db.capacity = nil, 600 })
	refused("", http.StatusTooManyRequests, "coordinator.etcd.quota")
	expectCounts(t, d.get("/api/jobs"), map[string]int{`"id":"kept"`: 1, `"total":1`: 1})
	d.kill()
	expectCounts(t, s.start().get("/api/jobs"), map[string]int{`"id":"kept"`: 1, `"total":1`: 1})
}

func TestKeysOfPaidServicesAreNotStored(t *testing.T) {
	const key = `,"extra_data":{"api_key_comfy_org":"s3cret"}`
	s := newSite(t)
	d := s.start()
	d.pause(true)
	d.post("/prompt", `{"prompt":{"1":{"class_type":"Paid","inputs":{}}},"prompt_id":"paid"`+key+`}`)
	d.post("/prompt", submission("free", "last", key))
	d.kill()
	if bodies := s.documents("bodies/"); len(bodies) != 2 || strings.Contains(fmt.Sprint(bodies), "s3cret") || s.db.contains("s3cret") {
		t.Errorf("bodies: %v", bodies)
	}
	d = s.start()
	expectCounts(t, d.outcome("paid"), map[string]int{"never stores keys of paid services": 1})
	d.pause(false)
	expectCounts(t, d.outcome("free"), map[string]int{`"status_str":"success"`: 1})
}

func TestLostBodyFailsOnlyItsPrompt(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.pause(true)
	d.post("/prompt", submission("lost", "last", ""))
	lost := s.documents("bodies/")
	d.post("/prompt", submission("kept", "last", ""))
	d.kill()
	for key := range lost {
		if err := s.blobs.Delete(t.Context(), key); err != nil {
			t.Fatal(err)
		}
	}
	d = s.start()
	d.pause(false)
	expectCounts(t, d.outcome("lost"), map[string]int{"missing or damaged": 1})
	expectCounts(t, d.outcome("kept"), map[string]int{`"status_str":"success"`: 1})
}

func TestUnreadablePromptsDelayNoOthers(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.pause(true)
	d.post("/prompt", submission("unreadable", "last", ""))
	unreadable := s.documents("bodies/")
	path := d.addBatch(colourBatch("save", "1,2", ""))
	unreadable["batches"+path+"/definition"] = ""
	d.awaitQueued(3)
	d.post("/prompt", submission("behind", "last", ""))
	d.kill()
	for key := range unreadable {
		s.blobs.unreadable.Store(key, true)
	}
	d = s.start()
	d.pause(false)
	expectCounts(t, d.outcome("behind"), map[string]int{`"status_str":"success"`: 1})
	for route, want := range map[string]string{
		"/v1/queue": "3 prompts cannot start: read prompt unreadable: open bodies/", "/v1/prompts/unreadable": `"reason":"unreadable"`,
	} {
		s.await(want, func() bool {
			w := httptest.NewRecorder()
			d.server.FarmHandler().ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, route, http.NoBody))
			return strings.Contains(w.Body.String(), want)
		})
	}
	s.blobs.unreadable.Clear()
	d.server.RetryUnreadable()
	expectCounts(t, d.outcome("unreadable"), map[string]int{`"status_str":"success"`: 1})
	d.awaitBatch(path, "finished 0/2/0/0")
}

func TestFilesStayPinnedAcrossRestart(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.pause(true)
	d.post("/prompt", `{"prompt":{"1":{"class_type":"LoadImage","inputs":{"image":"in.png"}},
"2":{"class_type":"SaveImage","inputs":{"images":["1",0],"filename_prefix":"clips/as text.mp4 [output]"}}}}`)
	named := []comfy.FileRef{{Name: "in.png", Type: "input"}, {Name: "as text.mp4", Subfolder: "clips", Type: "output"}}
	for range 2 {
		s.await("other files to be unpinned", func() bool { return !d.server.Pinned(comfy.FileRef{Name: "other.png", Type: "input"}) })
		if !d.server.Pinned(named[0]) || !d.server.Pinned(named[1]) {
			t.Error("a queued prompt's file is not pinned")
		}
		d.kill()
		d = s.start()
	}
	d.post("/queue", `{"clear":true}`)
	if d.server.Pinned(named[0]) {
		t.Error("a deleted prompt's file is pinned")
	}
}

func TestFinishedPromptKeepsItsStateAcrossRestart(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.post("/prompt", submission("a", "last", ""))
	d.outcome("a")
	show := func() string {
		w := httptest.NewRecorder()
		d.server.FarmHandler().ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/v1/prompts/a", http.NoBody))
		return fmt.Sprint(w.Code, w.Body)
	}
	want := show()
	d.kill()
	d = s.start()
	if got := show(); got != want || !strings.HasPrefix(got, "200") {
		t.Errorf("after the restart: %s, want %s", got, want)
	}
}
