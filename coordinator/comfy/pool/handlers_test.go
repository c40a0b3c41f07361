// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// seedPack is a worker with distorch's node pack, and a pack whose handler appends "+" to the input value.
// SaveCount has state.
type seedPack struct {
	*comfyworker.Worker
	mu        sync.Mutex
	handled   []string // bodies of the handlers' route
	submitted []string // bodies of POST /prompt
}

// startSeedPack starts a worker whose handlers' route answers with the given status.
func startSeedPack(t *testing.T, status int) *seedPack { return startSeedPackIn(t, status, "Pack") }

func startSeedPackIn(t *testing.T, status int, folder string) *seedPack {
	s := &seedPack{}
	keep := func(into *[]string, r *http.Request) []byte {
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(body))
		s.mu.Lock()
		defer s.mu.Unlock()
		*into = append(*into, string(body))
		return body
	}
	cfg := withPackClasses(map[string]http.HandlerFunc{
		"/api/distorch/node-state": answering(
			`{"SaveCount": {"cause": "it counts", "has_prompt_handler": true}, "SavePlain": {"has_prompt_handler": true}, "SaveLoaded": {}}`),
		"/api/distorch/prompt-handlers": func(w http.ResponseWriter, r *http.Request) {
			body, _ := asObject(keep(&s.handled, r))
			request, _ := body.Get("request")
			before, rest, _ := strings.Cut(string(request), `"value":"`)
			value, after, _ := strings.Cut(rest, `"`)
			w.WriteHeader(status)
			fmt.Fprintf(w, `{"request": %s"value":"%s+"%s, "packs": [%q], "messages": [{"type": "seed", "data": "%[2]s+"}]}`,
				before, value, after, strings.ToLower(folder))
		},
	})
	routes := cfg.Intercept
	cfg.Intercept = func(next http.Handler) http.Handler {
		return routes(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPost && r.URL.Path == "/api/prompt" {
				keep(&s.submitted, r)
			}
			next.ServeHTTP(w, r)
		}))
	}
	s.Worker = scripted(t, inFolder(cfg, folder))
	return s
}

func (s *seedPack) bodies() (handled, submitted []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.handled), slices.Clone(s.submitted)
}

func seedRequest(class, value string) string {
	return fmt.Sprintf(`{"client_id":"page","extra_data":{"api_key_comfy_org":"secret"},"prompt":{"1":{"class_type":%q,"inputs":{"value":%q}}}}`, class, value)
}

// openPage connects a client, whose nextSeed waits for a message of the type "seed". The server stops only after closePage.
func openPage(t *testing.T, s splitServer) (nextSeed func() string, closePage func()) {
	front := httptest.NewServer(s.handler)
	t.Cleanup(front.Close)
	ctx, cancel := context.WithTimeout(t.Context(), limit)
	t.Cleanup(cancel)
	page, err := dial(ctx, front.Client(), front.URL, "page")
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(page.close)
	return func() string {
		for {
			f, err := page.read(ctx)
			if err != nil {
				t.Fatalf("the page has not received the next seed: %v", err)
			}
			if m, _ := asObject(f.body); m.Text("type") == "seed" {
				return m.Text("data")
			}
		}
	}, page.close
}

func TestHandlersRunOnceAtAcceptance(t *testing.T) {
	withoutPack, b := scripted(t, withPackClasses(nil)), startSeedPack(t, http.StatusOK)
	p := started(t, Config{}, withoutPack, b.Worker)
	dir, state := t.TempDir(), &recordMap{all: map[string][]byte{}}
	s := startSplitServer(t, p, dir, state)
	s.operate(true, "POST", "/v1/queue/pause", "")
	nextSeed, closePage := openPage(t, s)
	value := "7"
	for range 4 {
		if status, body := s.call("POST", "/prompt", seedRequest("SavePlain", value)); status != http.StatusOK {
			t.Fatalf("%d %s", status, body)
		}
		value = nextSeed()
	}
	closePage()
	s.stop()
	s = startSplitServer(t, p, dir, state)
	s.operate(true, "POST", "/v1/queue/resume", "")
	s.awaitHistory(t, p, 4)
	handled, submitted := b.bodies()
	if len(handled) != 4 || len(submitted) != 4 || strings.Contains(handled[0], "secret") {
		t.Fatalf("the handlers got %q, and the worker with the pack ran %d prompts", handled, len(submitted))
	}
	for i, body := range submitted {
		if !strings.Contains(body, `"7`+strings.Repeat("+", i+1)+`"`) || !strings.Contains(body, `"distorch_handled":["pack"]`) {
			t.Errorf("submission %d is %s", i+1, body)
		}
	}
}

func TestHandlersRunOnlyWhereTheyAreNeeded(t *testing.T) {
	a, b := startSeedPack(t, http.StatusOK), startSeedPack(t, http.StatusOK)
	p := started(t, Config{}, a.Worker, b.Worker)
	p.mu.Lock()
	p.homes["pack"] = home{Worker: "b"}
	p.mu.Unlock()
	invalid := &comfy.Prompt{Graph: classPrompt(t, "SaveCount", "").Graph}
	for pr, want := range map[*comfy.Prompt]int{
		prompted(t, "p", basic): 0, classPrompt(t, "SaveLoaded", ""): 0, classPrompt(t, "SaveCount", ""): 1, classPrompt(t, "SavePlain", ""): 1, invalid: 1,
	} {
		handled, err := p.RunHandlers(t.Context(), pr, func() json.RawMessage { return []byte(seedRequest("SaveCount", "7")) })
		if err != nil || len(handled.Packs) != want {
			t.Errorf("%s: the handlers of %q have run (%v)", pr.Graph, handled.Packs, err)
		}
	}
	onA, _ := a.bodies()
	if onHome, _ := b.bodies(); len(onA) != 0 || len(onHome) != 3 {
		t.Errorf("%d calls on the home, and %d on the other worker", len(onHome), len(onA))
	}
}

func TestFailedHandlersAreNotSkipped(t *testing.T) {
	for name, c := range map[string]struct {
		statuses []int
		want     int
		shown    string
	}{
		"another worker runs them": {[]int{500, 200}, http.StatusOK, `"7+"`},
		"all workers fail":         {[]int{500}, http.StatusServiceUnavailable, "prompt handlers of node packs on worker a"},
		"they run at the start":    {[]int{405}, http.StatusOK, `"7"`},
	} {
		t.Run(name, func(t *testing.T) {
			var workers []*comfyworker.Worker
			for _, status := range c.statuses {
				workers = append(workers, startSeedPack(t, status).Worker)
			}
			s := startSplitServer(t, started(t, Config{}, workers...), t.TempDir(), &recordMap{all: map[string][]byte{}})
			s.operate(true, "POST", "/v1/queue/pause", "")
			status, body := s.call("POST", "/prompt", seedRequest("SavePlain", "7"))
			if _, queue := s.call("GET", "/queue", ""); status != c.want || !strings.Contains(body+queue, c.shown) {
				t.Errorf("%d %s, and the queue is %s", status, body, queue)
			}
		})
	}
}

func TestHandledPromptNeverRunsWithoutTheNodePack(t *testing.T) {
	p := started(t, Config{}, scripted(t, withPackClasses(nil)), scripted(t, withPackClasses(nil)))
	pr := prompted(t, "p", basic)
	pr.Handled = []string{"pack"}
	if got, err := candidateNames(p, pr); err == nil || !strings.Contains(err.Error(), lackedHandlerControl) {
		t.Errorf("the candidates are %q (%v)", got, err)
	}
}

func TestSplitHidesNoNodeFromAPendingHandler(t *testing.T) {
	p := started(t, Config{}, startSeedPack(t, http.StatusOK).Worker, startSeedPack(t, http.StatusOK).Worker)
	for _, c := range []struct {
		class     string
		handled   []string
		isRefused bool
	}{{"SavePlain", nil, true}, {"SavePlain", []string{"pack"}, false}, {"SaveLoaded", nil, false}} {
		pr := prompted(t, "p", `{"1": {"class_type": "`+c.class+`", "inputs": {}, "_meta": {"title": "Seed @a"}},
			"2": {"class_type": "SaveLoaded", "inputs": {}, "_meta": {"title": "Image @b"}}}`)
		pr.Assigned, pr.Handled = comfy.AssignedWorkers(pr.Graph), c.handled
		if _, err := candidateNames(p, pr); (err != nil) != c.isRefused || err != nil && !strings.Contains(err.Error(), "node 1 (SavePlain) has no links") {
			t.Errorf("%s after the handlers of %q: %v", c.class, c.handled, err)
		}
	}
}
