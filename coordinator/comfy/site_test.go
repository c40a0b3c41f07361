// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/coder/websocket"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/pool"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
	"github.com/distorch/distorch/test/support/comfyworker"
)

const testTimeout = 60 * time.Second

// database holds records in memory. Only its newest term may write.
type database struct {
	mu       sync.Mutex
	values   map[string][]byte
	term     int
	capacity int64
	refuse   func([]records.Change) error // may be nil
	outcomes int                          // history entries that were written
}

type databaseTerm struct {
	*database
	own int
}

func (d *database) nextTerm() databaseTerm {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.term++
	return databaseTerm{d, d.term}
}

func (d *database) locked(fn func()) {
	d.mu.Lock()
	defer d.mu.Unlock()
	fn()
}

// contains reports whether any record contains a text.
func (d *database) contains(text string) (found bool) {
	d.locked(func() {
		for key, value := range d.values {
			found = found || strings.Contains(key+string(value), text)
		}
	})
	return found
}

func (d databaseTerm) List(_ context.Context, prefix string, fn func(string, []byte) error) error {
	d.mu.Lock()
	values := maps.Clone(d.values)
	d.mu.Unlock()
	for _, key := range slices.Sorted(maps.Keys(values)) {
		if !strings.HasPrefix(key, prefix) {
			continue
		}
		if err := fn(key, values[key]); err != nil {
			return err
		}
	}
	return nil
}

func (d databaseTerm) Commit(_ context.Context, changes []records.Change) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.own != d.term {
		return records.ErrFenced
	}
	if d.refuse != nil {
		if err := d.refuse(changes); err != nil {
			return err
		}
	}
	for _, c := range changes {
		if d.values[c.Key] = c.Value; c.Value == nil {
			delete(d.values, c.Key)
		} else if strings.HasPrefix(c.Key, "history/") {
			d.outcomes++
		}
	}
	return nil
}

func (d databaseTerm) Capacity(context.Context) (n int64) {
	d.locked(func() { n = d.capacity })
	return n
}

// faultyBlobs fails writes while err is set, and reads of the keys that are in unreadable.
type faultyBlobs struct {
	blobstore.Store
	err        atomic.Pointer[error]
	unreadable sync.Map
}

func (b *faultyBlobs) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	if _, ok := b.unreadable.Load(key); ok {
		return nil, fmt.Errorf("open %s: permission denied", key)
	}
	return b.Store.Get(ctx, key)
}

func (b *faultyBlobs) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	if err := b.err.Load(); err != nil {
		return *err
	}
	return b.Store.Put(ctx, key, r, size)
}

// site is the state that outlives coordinators, and one worker. Its node "slow" waits for proceed.
type site struct {
	t       *testing.T
	db      *database
	blobs   *faultyBlobs
	worker  *comfyworker.Worker
	reached chan struct{} // gets a value when the node "slow" starts
	proceed chan struct{}
	storage int64 // in bytes; 0 is the default
}

func newSite(t *testing.T) *site {
	t.Parallel()
	folder, err := blobstore.OpenFolder(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	s := &site{
		t: t, db: &database{values: map[string][]byte{}, capacity: 1 << 20}, blobs: &faultyBlobs{Store: folder},
		reached: make(chan struct{}, 100), proceed: make(chan struct{}, 100),
	}
	s.startWorker()
	return s
}

func (s *site) startWorker() {
	const paid = `{"input":{"required":{},"hidden":{"key":"API_KEY_COMFY_ORG"}},"output":[],"output_node":true}`
	w, err := comfyworker.Start(comfyworker.Config{
		Files: map[string][]string{"LoadImage.image": {"in.png"}}, Classes: map[string]json.RawMessage{"Paid": json.RawMessage(paid), "Parts": json.RawMessage(partsClass)},
		Output: saveInParts,
		Node: func(ctx context.Context, n comfyworker.Node, _ int) error {
			if n.ID == "throwing" {
				return errors.New("the node fails")
			}
			if n.ID != "slow" && (n.Class != "Parts" || !bytes.Equal(n.Inputs["part"], n.Inputs["slow_part"])) {
				return nil
			}
			s.reached <- struct{}{}
			select {
			case <-s.proceed:
				return nil
			case <-ctx.Done():
				return ctx.Err()
			}
		},
	})
	if err != nil {
		s.t.Fatal(err)
	}
	s.t.Cleanup(w.Kill)
	s.worker = w
}

func (s *site) await(what string, isDone func() bool) {
	s.t.Helper()
	poll, deadline := time.Tick(5*time.Millisecond), time.After(testTimeout)
	for !isDone() {
		select {
		case <-poll:
		case <-deadline:
			s.t.Fatalf("timed out waiting for %s", what)
		}
	}
}

// awaitSlow waits until the node "slow" runs and the worker is recorded to have the prompt.
func (s *site) awaitSlow() {
	s.t.Helper()
	s.await("the slow node", func() bool { return len(s.reached) > 0 && s.db.contains(`"accepted":true`) })
	<-s.reached
}

// dispatcher is one term of a coordinator.
type dispatcher struct {
	*site
	server *comfy.Server
	url    string
	stop   func() error
}

// start deposes the last dispatcher, which is not told, and runs a new one. It returns when the queue
// is restored.
func (s *site) start() *dispatcher {
	s.t.Helper()
	registered := []pool.Registration{{Name: "w", URL: s.worker.URL()}}
	p, err := pool.New(pool.Config{
		Blobs: s.blobs, Storage: s.storage, Poll: 20 * time.Millisecond,
		Workers: func(ctx context.Context, fn func([]pool.Registration)) error {
			fn(registered)
			<-ctx.Done()
			return nil
		},
	})
	if err != nil {
		s.t.Fatal(err)
	}
	server, err := comfy.New(comfy.Config{Backend: p, Dir: s.t.TempDir(), Blobs: s.blobs, Records: s.db.nextTerm(), HistoryEntries: 3, Attempts: 2}.AcceptingAnyID())
	if err != nil {
		s.t.Fatal(err)
	}
	l, err := new(net.ListenConfig).Listen(s.t.Context(), "tcp", "127.0.0.1:0")
	if err != nil {
		s.t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(s.t.Context())
	var running sync.WaitGroup
	var result error
	running.Go(func() { _ = p.Run(ctx) })
	running.Go(func() { result = server.Run(ctx, l) })
	d := &dispatcher{s, server, "http://" + l.Addr().String(), func() error { cancel(); running.Wait(); return result }}
	s.t.Cleanup(func() { _ = d.stop() })
	s.await("the worker", func() bool { state := p.State(); return len(state) == 1 && (state[0].Live || state[0].Problem != "") })
	d.get("/prompt")
	return d
}

// kill stops the dispatcher, which can write nothing more, as after SIGKILL.
func (d *dispatcher) kill() {
	d.db.nextTerm()
	_ = d.stop()
}

func (d *dispatcher) call(method, path, body string, status int) string {
	d.t.Helper()
	req, err := http.NewRequestWithContext(d.t.Context(), method, d.url+path, strings.NewReader(body))
	if err != nil {
		d.t.Fatal(err)
	}
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		d.t.Fatal(err)
	}
	defer resp.Body.Close()
	answer, err := io.ReadAll(resp.Body)
	if err != nil || resp.StatusCode != status {
		d.t.Fatalf("%s %s: status %d, want %d: %s %v", method, path, resp.StatusCode, status, answer, err)
	}
	return string(answer)
}

func (d *dispatcher) get(path string) string {
	d.t.Helper()
	return d.call(http.MethodGet, path, "", http.StatusOK)
}

func (d *dispatcher) post(path, body string) string {
	d.t.Helper()
	return d.call(http.MethodPost, path, body, http.StatusOK)
}

func (d *dispatcher) pause(isPaused bool) {
	d.t.Helper()
	if err := d.server.SetPaused(isPaused); err != nil {
		d.t.Fatal(err)
	}
}

// outcome waits for a prompt's end and returns its history.
func (d *dispatcher) outcome(id string) (history string) {
	d.t.Helper()
	d.await("the end of "+id, func() bool { history = d.get("/history/" + id); return history != "{}" })
	return history
}

// listen opens the socket of the client "me". The result reads it until a prompt has ended.
func (d *dispatcher) listen() func() string {
	d.t.Helper()
	c, _, err := websocket.Dial(d.t.Context(), d.url+"/ws?clientId=me", nil) //nolint:bodyclose // closed by the package
	if err != nil {
		d.t.Fatal(err)
	}
	d.t.Cleanup(func() { _ = c.CloseNow() })
	return func() (frames string) {
		ctx, cancel := context.WithTimeout(d.t.Context(), testTimeout)
		defer cancel()
		for !strings.Contains(frames, `{"node":null`) {
			_, frame, err := c.Read(ctx)
			if err != nil {
				break
			}
			frames += string(frame) + "\n"
		}
		return frames
	}
}

// submission is a POST /prompt of the client "me". It saves an image in the node "first", and then in
// the node last. Extra is added to the body.
func submission(id, last, extra string) string {
	return fmt.Sprintf(`{"prompt":{"empty":{"class_type":"EmptyImage","inputs":{"width":8,"height":8,"batch_size":1,"color":1}},
"first":{"class_type":"SaveImage","inputs":{"images":["empty",0],"filename_prefix":"first%[1]s"},"_meta":{"title":"\u00e9 <é>"}},
%[2]q:{"class_type":"SaveImage","inputs":{"images":["empty",0],"filename_prefix":"last%[1]s"}}},"prompt_id":%[1]q,"client_id":"me"%[3]s}`, id, last, extra)
}

// expectCounts checks how often each text occurs in got.
func expectCounts(t *testing.T, got string, want map[string]int) {
	t.Helper()
	for text, n := range want {
		if strings.Count(got, text) != n {
			t.Errorf("%s occurs %d times, want %d, in %s", text, strings.Count(got, text), n, got)
		}
	}
}
