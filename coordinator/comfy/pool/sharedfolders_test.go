// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"net/http"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// twoWorkers returns workers whose SaveImage nodes wait for proceed. With isShared, each serves the other's uploads.
func twoWorkers(t *testing.T, isShared bool, proceed <-chan struct{}) []*comfyworker.Worker {
	var first http.Handler
	cfg := comfyworker.Config{
		Node: func(ctx context.Context, n comfyworker.Node, _ int) error {
			if n.Class == "SaveImage" {
				select {
				case <-proceed:
				case <-ctx.Done():
				}
			}
			return nil
		},
		Intercept: func(own http.Handler) http.Handler {
			if first == nil {
				first = own
			}
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				if isShared && (r.URL.Path == "/api/upload/image" || strings.HasPrefix(r.URL.Query().Get("filename"), ".")) {
					first.ServeHTTP(w, r)
					return
				}
				own.ServeHTTP(w, r)
			})
		},
	}
	return []*comfyworker.Worker{scripted(t, cfg), scripted(t, cfg)}
}

// runTogether reserves a worker for each graph and starts them. wait returns the sinks when all have ended.
func runTogether(t *testing.T, p *Pool, graphs ...string) (wait func() []*heard) {
	var leases []comfy.Lease
	for _, g := range graphs {
		l, err := p.Reserve(prompted(t, "p", g))
		if err != nil {
			t.Fatal(err)
		}
		leases = append(leases, l)
	}
	var sinks []*heard
	var running sync.WaitGroup
	for _, l := range leases {
		h := &heard{}
		sinks = append(sinks, h)
		running.Go(func() {
			defer l.Release()
			if err := runOf(t, l, h); err != nil {
				t.Error(err)
			}
		})
	}
	synctest.Wait()
	return func() []*heard { running.Wait(); return sinks }
}

func TestWorkersWithOneFolderSaveUnderDifferentNames(t *testing.T) {
	for _, isShared := range []bool{true, false} {
		simulate(t, func(t *testing.T) {
			proceed := make(chan struct{})
			workers := twoWorkers(t, isShared, proceed)
			wait := runTogether(t, started(t, Config{}, workers...), seeded(1), seeded(2))
			var prefixes []string
			for _, w := range workers {
				for _, raw := range w.Prompts() {
					g, _ := parseGraph(raw)
					prefixes = append(prefixes, g.nodes["9"].inputs.Text("filename_prefix"))
				}
			}
			close(proceed)
			if len(prefixes) != 2 || (prefixes[0] != prefixes[1]) != isShared {
				t.Errorf("shared: %t; the running prompts have the prefixes %q", isShared, prefixes)
			}
			names := map[file]bool{}
			for _, h := range wait() {
				names[h.image()] = true
			}
			if !names[file{Type: kindOutput, Subfolder: "golden", Name: "a_00001_.png"}] || !names[file{Type: kindOutput, Subfolder: "golden", Name: "a_00002_.png"}] {
				t.Errorf("shared: %t; the clients got %v", isShared, names)
			}
		})
	}
}

func TestComputedNamesInOneFolderRunOneAtATime(t *testing.T) {
	for isShared, want := range map[bool]int{true: 1, false: 2} {
		simulate(t, func(t *testing.T) {
			proceed := make(chan struct{})
			workers := twoWorkers(t, isShared, proceed)
			linked := strings.Replace(basic, `"golden/a"`, `["6", 0]`, 1)
			wait := runTogether(t, started(t, Config{}, workers...), linked, linked)
			if got := len(workers[0].Prompts()) + len(workers[1].Prompts()); got != want {
				t.Errorf("shared: %t; %d prompts run at once, want %d", isShared, got, want)
			}
			close(proceed)
			wait()
		})
	}
}

func TestDeadWorkerWithACancelledPromptBlocksNoOther(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a, b := scripted(t, comfyworker.Config{}), scripted(t, comfyworker.Config{})
		p := started(t, Config{Poll: time.Second}, a, b)
		p.mu.Lock()
		p.workers["b"].stuck = "cancelled"
		p.mu.Unlock()
		b.Kill()
		eventually(t, p, "b is lost", func() bool { return len(p.liveWorkers()) == 1 })
		outputOf(t, p, prompted(t, "p", strings.Replace(basic, `"golden/a"`, `["6", 0]`, 1)))
	})
}

func TestSavedModelsGetNoTag(t *testing.T) {
	for change, isTagged := range map[string]bool{
		`"merge"`: true, `"merge", "model": ["4", 0]`: false, `"merge", "vae": ["10", 0]`: false, `"checkpoints/merge"`: false,
	} {
		simulate(t, func(t *testing.T) {
			proceed := make(chan struct{})
			workers := twoWorkers(t, true, proceed)
			saver := strings.Replace(basic, `"golden/a"`, change, 1)
			wait := runTogether(t, started(t, Config{}, workers...), saver, saver)
			running := append(workers[0].Prompts(), workers[1].Prompts()...)
			close(proceed)
			if (len(running) == 2) != isTagged || strings.Contains(string(running[0]), workerTagStart) != isTagged {
				t.Errorf("%s: the running prompts are %s", change, running)
			}
			wait()
		})
	}
}
