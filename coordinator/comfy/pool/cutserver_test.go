// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// recordMap is a records.Store that outlives a server.
type recordMap struct {
	mu  sync.Mutex
	all map[string][]byte
}

func (m *recordMap) Capacity(context.Context) int64 { return 1 << 30 }

func (m *recordMap) List(_ context.Context, prefix string, fn func(string, []byte) error) error {
	m.mu.Lock()
	all := maps.Clone(m.all)
	m.mu.Unlock()
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if all[key] != nil && strings.HasPrefix(key, prefix) {
			if err := fn(key, all[key]); err != nil {
				return err
			}
		}
	}
	return nil
}

func (m *recordMap) Commit(_ context.Context, changes []records.Change) error {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, c := range changes {
		m.all[c.Key] = c.Value
	}
	return nil
}

// splitServer is a server on a pool, with a durable queue.
type splitServer struct {
	server  *comfy.Server
	handler http.Handler
	stop    func()
}

func startSplitServer(t *testing.T, p *Pool, dir string, state *recordMap) splitServer {
	t.Helper()
	blobs, err := blobstore.OpenFolder(dir)
	if err != nil {
		t.Fatal(err)
	}
	s, err := comfy.New(comfy.Config{Backend: p, Dir: t.TempDir(), Blobs: blobs, Records: state})
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	ready, done := make(chan struct{}), make(chan error, 1)
	go func() { done <- s.RunQueue(ctx, func() { close(ready) }) }()
	<-ready
	stop := sync.OnceFunc(func() { cancel(); <-done })
	t.Cleanup(stop)
	return splitServer{s, s.Handler(), stop}
}

func (s splitServer) call(method, path, body string) (int, string) {
	r, w := httptest.NewRequest(method, "http://127.0.0.1"+path, strings.NewReader(body)), httptest.NewRecorder()
	r.RemoteAddr = "127.0.0.1:1"
	s.handler.ServeHTTP(w, r)
	return w.Code, w.Body.String()
}

func (s splitServer) submit(pr *comfy.Prompt) (int, string) {
	return s.call(http.MethodPost, "/prompt", fmt.Sprintf(`{"prompt":%s}`, pr.Graph))
}

type splitHistory map[string]struct {
	Outputs map[string]json.RawMessage
	Status  struct{ Messages [][2]json.RawMessage }
}

// awaitHistory returns the history when it has count entries.
func (s splitServer) awaitHistory(t *testing.T, p *Pool, count int) (history splitHistory, text string) {
	t.Helper()
	eventually(t, p, "the prompts end", func() bool {
		_, text = s.call(http.MethodGet, "/history", "")
		return json.Unmarshal([]byte(text), &history) == nil && len(history) == count
	})
	return history, text
}

func requireOneRunEach(t *testing.T, history splitHistory, text string) {
	t.Helper()
	for id, entry := range history {
		var kinds []string
		for _, m := range entry.Status.Messages {
			kinds = append(kinds, string(m[0]))
		}
		if got := strings.Join(kinds, ""); got != `"execution_start""execution_cached""execution_success"` || len(entry.Outputs) != 1 || entry.Outputs["9"] == nil {
			t.Errorf("prompt %s has the messages %s and the outputs %s", id, got, entry.Outputs)
		}
	}
	if strings.Contains(strings.ToLower(text), "distorch") {
		t.Errorf("the history shows a part: %s", text)
	}
}

func TestServerQueuesSplitPrompts(t *testing.T) {
	p := started(t, Config{Poll: noPolling}, transferring(t, nil), transferring(t, nil))
	s := startSplitServer(t, p, t.TempDir(), &recordMap{all: map[string][]byte{}})
	if status, body := s.submit(assign(t, basic, "4", "a", "3", "b")); status != http.StatusBadRequest || !strings.Contains(body, "the MODEL link from node 4") {
		t.Errorf("a live link between two workers: %d %s", status, body)
	}
	// The prompts have the same classes, files and worker names, but start on different workers.
	const count = 12
	for i := range count {
		pairs := [][]string{{"6", "a", "3", "b", "11", "a"}, {"6", "b", "3", "a"}, {}}[i%3]
		if status, body := s.submit(assign(t, seeded(i), pairs...)); status != http.StatusOK {
			t.Fatalf("%d %s", status, body)
		}
	}
	history, text := s.awaitHistory(t, p, count)
	requireOneRunEach(t, history, text)
}

func TestSplitPromptRunsAgainAfterARestart(t *testing.T) {
	var samplers atomic.Int32
	hook := func(ctx context.Context, n comfyworker.Node, step int) error {
		if n.Class == "KSampler" && step == 1 && samplers.Add(1) == 1 {
			<-ctx.Done()
		}
		return nil
	}
	p := started(t, Config{Poll: noPolling}, transferring(t, nil), transferring(t, hook))
	dir, state := t.TempDir(), &recordMap{all: map[string][]byte{}}
	s := startSplitServer(t, p, dir, state)
	if status, body := s.submit(assign(t, basic, "6", "a", "3", "b")); status != http.StatusOK {
		t.Fatalf("%d %s", status, body)
	}
	eventually(t, p, "the second part runs", func() bool { return samplers.Load() == 1 })
	s.stop()
	requireIdle(t, p)
	history, text := startSplitServer(t, p, dir, state).awaitHistory(t, p, 1)
	requireOneRunEach(t, history, text)
}
