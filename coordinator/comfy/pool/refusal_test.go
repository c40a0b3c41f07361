// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// twoOutputs saves an empty image in node 2, and a loaded one in node 4.
const twoOutputs = `{
 "1": {"class_type": "EmptyImage", "inputs": {"width": 8, "height": 8, "batch_size": 1, "color": 1}},
 "2": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "empty"}},
 "3": {"class_type": "LoadImage", "inputs": {"image": "example.png"}},
 "4": {"class_type": "SaveImage", "inputs": {"images": ["3", 0], "filename_prefix": "loaded"}}
}`

// losePromptAnswers queues each prompt, and answers like a proxy that has stopped waiting.
func losePromptAnswers(next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/api/prompt" {
			defer w.WriteHeader(http.StatusGatewayTimeout)
			w = httptest.NewRecorder()
		}
		next.ServeHTTP(w, r)
	})
}

func TestSkippedOutputFailsThePrompt(t *testing.T) {
	for name, c := range map[string]struct {
		intercept     func(http.Handler) http.Handler
		node, message string
	}{
		"with the worker's answer": {nil, "3", "no such folder"},
		"without it":               {losePromptAnswers, "4", "skipped this output"},
	} {
		p := started(t, Config{}, scripted(t, comfyworker.Config{Intercept: c.intercept, Validate: func(n comfyworker.Node) error {
			if n.Class == "LoadImage" {
				return errors.New("no such folder")
			}
			return nil
		}}))
		h, _, err := ran(t, p, prompted(t, "p", twoOutputs))
		if failed, _ := errors.AsType[*comfy.PromptError](err); failed == nil || failed.Node != c.node || !strings.Contains(failed.Message, c.message) {
			t.Errorf("%s: got %v, want %q at node %s", name, err, c.message, c.node)
		}
		if h.last("execution_success") != nil || !p.HasFile(h.image()) {
			t.Errorf("%s: want the valid output and no success, got %v", name, h.kinds())
		}
	}
}

func TestOutputIsNotSkippedForARelocatedInput(t *testing.T) {
	w := scripted(t, comfyworker.Config{Validate: func(n comfyworker.Node) error {
		if strings.Contains(string(n.Inputs["image"]), "/") {
			return errors.New("the menu lists no subfolders")
		}
		return nil
	}})
	w.Put(kindInput, "", catFile.Name, []byte("the worker's own cat"))
	p := started(t, Config{}, w)
	uploaded(t, p, catFile, false, "cat")
	h, _, err := ran(t, p, prompted(t, "p", strings.Replace(twoOutputs, "example.png", catFile.Name, 1)))
	if kinds := h.kinds(); err != nil || !slices.Contains(kinds, "executed 2") || !slices.Contains(kinds, "executed 4") {
		t.Errorf("got %v after %v", err, kinds)
	}
}

func TestOutputDuringABrokenSocketIsDelivered(t *testing.T) {
	var w *comfyworker.Worker
	var p *Pool
	session := func() int {
		p.mu.Lock()
		defer p.mu.Unlock()
		return p.workers["a"].session
	}
	w = scripted(t, comfyworker.Config{Node: func(ctx context.Context, n comfyworker.Node, _ int) error {
		if n.ID == "2" {
			w.BreakSockets()
		}
		for n.ID == "4" && ctx.Err() == nil { // the last frames arrive on the next socket
			changed := p.Changed()
			if session() > 1 {
				break
			}
			select {
			case <-changed:
			case <-ctx.Done():
			}
		}
		return nil
	}})
	p = started(t, Config{}, w)
	h, _, err := ran(t, p, prompted(t, "p", twoOutputs))
	if kinds := h.kinds(); err != nil || !slices.Contains(kinds, "executed 2") || !slices.Contains(kinds, "executed 4") {
		t.Errorf("got %v after %v", err, kinds)
	}
}
