// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/batch"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
)

// colourBatch returns a request with one prompt for each colour. The node last saves the image.
func colourBatch(last, colours, extra string) string {
	return fmt.Sprintf(`{"prompt":{"empty":{"class_type":"EmptyImage","inputs":{"width":8,"height":8,"batch_size":1,"color":1}},
%q:{"class_type":"SaveImage","inputs":{"images":["empty",0],"filename_prefix":"b"}}},
"vary":[{"node":"empty","input":"color","values":[%s]}]%s}`, last, colours, extra)
}

// asClient calls a route below /v1/batches and returns the response's body.
func (d *dispatcher) asClient(client, method, path, body string, status int) string {
	d.t.Helper()
	w := httptest.NewRecorder()
	ctx := comfy.WithCaller(d.t.Context(), client, client == "operator")
	d.server.FarmHandler().ServeHTTP(w, httptest.NewRequestWithContext(ctx, method, "/v1/batches"+path, strings.NewReader(body)))
	if w.Code != status {
		d.t.Fatalf("%s %s: status %d, want %d: %s", method, path, w.Code, status, w.Body)
	}
	return w.Body.String()
}

func (d *dispatcher) batchStatus(method, path, body string, code int) (status batch.Status) {
	d.t.Helper()
	if err := json.Unmarshal([]byte(d.asClient("ada", method, path, body, code)), &status); err != nil {
		d.t.Fatal(err)
	}
	return status
}

// addBatch submits a new batch and returns its path below /v1/batches.
func (d *dispatcher) addBatch(request string) string {
	d.t.Helper()
	return "/" + d.batchStatus("POST", "", request, http.StatusCreated).ID
}

// awaitBatch waits for a status, written as "STATE running/done/failed/cancelled".
func (d *dispatcher) awaitBatch(path, want string) {
	d.t.Helper()
	d.await("the batch to be "+want, func() bool {
		s := d.batchStatus("GET", path, "", http.StatusOK)
		return fmt.Sprintf("%s %d/%d/%d/%d", s.State, s.Running, s.Done, s.Failed, s.Cancelled) == want
	})
}

func (d *dispatcher) awaitQueued(n int) {
	d.t.Helper()
	d.await(fmt.Sprint(n, " queued prompts"), func() bool { pending, running := d.server.Waiting(); return pending+running == n })
}

func TestBatchIsRefusedWhole(t *testing.T) {
	s := newSite(t)
	d := s.start()
	good := colourBatch("save", "1", "")
	for _, c := range []struct {
		request string
		status  int
		want    string
	}{
		{colourBatch("save", "1", `,"seeds":"1..1000000000"`), 413, "1000000000 prompts, and the limit is 100000"},
		{colourBatch("save", "1,2,-3", ""), 400, "value 3 of empty.color, -3, is invalid: Value -3 smaller than min of 0"},
		{colourBatch("save", `1,"red"`, ""), 400, "value 2 of empty.color"},
		{colourBatch("save", "1,2.5", ""), 400, "whole numbers"},
		{colourBatch("save", `["save",0]`, ""), 400, "is a list"},
		{colourBatch("save", "", ""), 400, "has no values"},
		{colourBatch("save", "1", `,"seeds":"1..2"`), 400, "no input named seed"},
		{colourBatch("save", "1", `,"seed":"1..2"`), 400, "unknown field"},
		{strings.Replace(good, `"width":8`, `"width":0`, 1), 400, "node empty (EmptyImage): Value 0 smaller than min of 1: width"},
		{strings.Replace(good, "SaveImage", "Absent", 1), 400, "Absent"},
	} {
		if got := d.asClient("ada", "POST", "", c.request, c.status); !strings.Contains(got, c.want) {
			t.Errorf("%s, want %s", got, c.want)
		}
	}
	s.blobs.err.Store(&blobstore.ErrFull)
	expectCounts(t, d.asClient("ada", "POST", "", good, 503), map[string]int{"the blob store is full": 1})
	expectCounts(t, d.asClient("operator", "GET", "", "", 200), map[string]int{`"batches":[]`: 1})
	s.await("the removal of the refused batch", func() bool { return !s.db.contains("batches/") })
}

func TestBatchKeysAndOwners(t *testing.T) {
	d := newSite(t).start()
	d.pause(true)
	request := colourBatch("save", "1,2", "")
	path := d.addBatch(request)
	d.addBatch(colourBatch("save", "1,2", `,"key":"k"`))
	d.awaitQueued(4)
	d.kill()
	d = d.start()
	if again := d.batchStatus("POST", "", request, 200); "/"+again.ID != path {
		t.Errorf("the same request made batch %s beside %s", again.ID, path)
	}
	d.asClient("ada", "POST", "", colourBatch("save", "3", `,"key":"k"`), 409)
	d.asClient("bob", "POST", "", colourBatch("save", "3", `,"key":"k"`), 201)
	expectCounts(t, d.asClient("bob", "GET", "", "", 200), map[string]int{`"id"`: 1})
	d.asClient("bob", "POST", path+"/cancel", "", 403)
	d.asClient("bob", "GET", path+"/results", "", 403)
	d.awaitQueued(5)
	d.asClient("operator", "DELETE", path, "", 200)
	d.awaitQueued(3)
	d.asClient("ada", "GET", path, "", 404)
	d.await("the purge", func() bool { return !d.db.contains("batches" + path) })
	if _, err := d.blobs.Get(t.Context(), "batches"+path+"/definition"); !errors.Is(err, blobstore.ErrNotFound) {
		t.Errorf("the definition of a deleted batch: %v", err)
	}
}

// TestBatchIsCompletedAfterACrash kills the dispatcher between the batch's record and those of its prompts.
func TestBatchIsCompletedAfterACrash(t *testing.T) {
	s := newSite(t)
	s.db.refuse = func(changes []records.Change) error {
		for _, c := range changes {
			if strings.Contains(string(c.Value), `"batch":`) {
				return errors.New("etcd is down")
			}
		}
		return nil
	}
	d := s.start()
	path := d.addBatch(colourBatch("save", `1,2,3,4,"5"`, ""))
	s.await("the problem", func() bool { return strings.Contains(d.batchStatus("GET", path, "", 200).Problem, "etcd is down") })
	d.kill()
	s.db.locked(func() { s.db.refuse = nil })
	d = s.start()
	d.awaitBatch(path, "finished 0/5/0/0")
	d.kill()
	d = s.start() // The history holds only three prompts.
	expectCounts(t, d.asClient("ada", "GET", path+"/results", "", 200), map[string]int{`"filename"`: 5, `"value":5}`: 1})
	expectCounts(t, d.asClient("ada", "GET", path+"/results?offset=4&limit=2", "", 200), map[string]int{`"index"`: 1})
	expectCounts(t, d.asClient("ada", "GET", path+"/results/0/files/0", "", 200), map[string]int{"\x89PNG": 1})
	d.asClient("ada", "GET", path+"/results/0/files/1", "", 404)
	if n := len(s.worker.Prompts()); n != 5 {
		t.Errorf("the worker got %d prompts, want 5", n)
	}
}

func TestBatchControlsSurviveRestarts(t *testing.T) {
	s := newSite(t)
	d := s.start()
	restart := func() { d.kill(); d = s.start() }
	path := d.addBatch(colourBatch("slow", "1,2,3", ""))
	s.awaitSlow()
	d.asClient("ada", "POST", path+"/pause", "", 200)
	restart()
	s.proceed <- struct{}{}
	d.post("/prompt", submission("later", "last", ""))
	d.outcome("later") // It has overtaken the paused prompts.
	d.awaitBatch(path, "paused 0/1/0/0")

	d.asClient("ada", "POST", path+"/resume", "", 200)
	s.awaitSlow()
	d.asClient("ada", "POST", path+"/cancel", "", 200)
	restart()
	d.awaitBatch(path, "cancelled 0/1/0/2")
	expectCounts(t, d.asClient("ada", "POST", path+"/resume", "", 409), map[string]int{"batches retry": 1})
	d.awaitQueued(0)

	d.pause(true)
	d.asClient("ada", "POST", path+"/retry", "", 200)
	d.awaitQueued(2)
	d.post("/queue", `{"clear":true}`)
	restart()
	d.awaitBatch(path, "finished 0/1/0/2")

	d.asClient("ada", "POST", path+"/retry", "", 200)
	restart()
	d.pause(false)
	s.proceed <- struct{}{}
	s.proceed <- struct{}{}
	d.awaitBatch(path, "finished 0/3/0/0")
}

// TestRetrySurvivesACrashBeforeTheCancelledRunEnds holds the interrupted prompt back with a failing blob store.
func TestRetrySurvivesACrashBeforeTheCancelledRunEnds(t *testing.T) {
	s := newSite(t)
	d := s.start()
	path := d.addBatch(colourBatch("slow", "1", ""))
	s.awaitSlow()
	s.blobs.err.Store(&blobstore.ErrUnreachable)
	d.asClient("ada", "POST", path+"/cancel", "", 200)
	d.asClient("ada", "POST", path+"/retry", "", 200)
	d.kill()
	s.blobs.err.Store(nil)
	s.worker.Kill()
	s.startWorker()
	s.proceed <- struct{}{}
	s.start().awaitBatch(path, "finished 0/1/0/0")
}

func TestBatchDoesNotStoreKeysOfPaidServices(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.pause(true)
	const request = `{"prompt":{"1":{"class_type":"Paid","inputs":{}}},"extra_data":{"api_key_comfy_org":"hush"}}`
	path := d.addBatch(request)
	d.awaitQueued(1)
	definition, err := blobstore.GetBytes(t.Context(), s.blobs, "batches"+path+"/definition")
	if err != nil || strings.Contains(string(definition), "hush") || s.db.contains("hush") {
		t.Fatalf("the key is stored: %s %v", definition, err)
	}
	d.kill()
	d = s.start()
	d.pause(false)
	d.awaitBatch(path, "finished 0/0/1/0")
	expectCounts(t, d.asClient("ada", "GET", path+"/results", "", 200), map[string]int{"never stores keys": 1})
	d.asClient("ada", "POST", "", request, 200)
	d.asClient("ada", "POST", path+"/retry", "", 200)
	d.awaitBatch(path, "finished 0/1/0/0")
}

func TestBatchSentAgainGetsItsKeyBack(t *testing.T) {
	s := newSite(t)
	d := s.start()
	d.pause(true)
	const request = `{"prompt":{"1":{"class_type":"Paid","inputs":{}}},"extra_data":{"api_key_comfy_org":"hush"}}`
	path := d.addBatch(request)
	d.awaitQueued(1)
	d.kill()
	d = s.start()
	d.asClient("ada", "POST", "", request, 200)
	d.pause(false)
	d.awaitBatch(path, "finished 0/1/0/0")
}

func TestBatchPinsFilesOfPromptsThatAreNotQueuedYet(t *testing.T) {
	s := newSite(t)
	s.db.capacity = 0 // no prompt can be queued
	d := s.start()
	path := d.addBatch(strings.Replace(colourBatch("last", `"a.png","b.png"`, ""), `"node":"empty","input":"color"`, `"node":"last","input":"filename_prefix"`, 1))
	isPinned := func(name string) bool { return d.server.Pinned(comfy.FileRef{Name: name, Type: "input"}) }
	s.await("the batch's pins", func() bool { return !isPinned("other.png") && isPinned("b.png") })
	d.kill()
	d = s.start()
	if !isPinned("b.png") {
		t.Error("the file is not pinned after a restart")
	}
	s.await("the restored pins", func() bool { return !isPinned("other.png") && isPinned("b.png") })
	d.asClient("ada", "POST", path+"/cancel", "", 200)
	s.await("the end of the pins", func() bool { return !isPinned("b.png") })
}

func TestQueueShowsTheValuesOfABatch(t *testing.T) {
	d := newSite(t).start()
	d.pause(true)
	d.addBatch(colourBatch("save", "7,8", ""))
	d.awaitQueued(2)
	d.kill()
	d = d.start()
	d.await("the values", func() bool {
		w := httptest.NewRecorder()
		d.server.FarmHandler().ServeHTTP(w, httptest.NewRequestWithContext(comfy.WithCaller(t.Context(), "ada", false), "GET", "/v1/prompts", nil))
		return strings.Contains(w.Body.String(), `"parameters":[{"name":"empty.color","text":"8"}]`)
	})
}

// TestBatchWithoutDefinitionEnds loses the definition before any of the batch's prompts is in the queue.
func TestBatchWithoutDefinitionEnds(t *testing.T) {
	s := newSite(t)
	s.db.refuse = func(changes []records.Change) error {
		for _, c := range changes {
			if strings.Contains(string(c.Value), `"batch":`) {
				return errors.New("etcd is down")
			}
		}
		return nil
	}
	d := s.start()
	path := d.addBatch(colourBatch("save", "1,2,3", ""))
	d.kill()
	s.db.locked(func() { s.db.refuse = nil })
	if err := s.blobs.Delete(t.Context(), "batches"+path+"/definition"); err != nil {
		t.Fatal(err)
	}
	s.start().awaitBatch(path, "finished 0/0/3/0")
}

func TestBatchNamesWhyItWaits(t *testing.T) {
	d := newSite(t).start()
	d.pause(true)
	path := d.addBatch(colourBatch("save", "1,2", ""))
	awaitProblem := func(want string) {
		t.Helper()
		d.await("the problem "+want, func() bool { return strings.Contains(d.batchStatus("GET", path, "", http.StatusOK).Problem, want) })
	}
	awaitProblem("distorch comfy queue resume")
	d.worker.Kill()
	d.pause(false)
	awaitProblem("does not answer")
}
