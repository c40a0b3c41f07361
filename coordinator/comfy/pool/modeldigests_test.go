// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// digestingWorker has a GGUF file, whose size ComfyUI does not report. Version 0 is still being read.
type digestingWorker struct {
	*comfyworker.Worker
	version, requests atomic.Int32
}

func newDigestingWorker(t *testing.T, version int32) *digestingWorker {
	w := &digestingWorker{}
	w.version.Store(version)
	w.Worker = scripted(t, withPackClasses(map[string]http.HandlerFunc{
		"/api/distorch/node-state": answering(`{"SavePlain": {}}`),
		"POST /api/distorch/model-digests": func(rw http.ResponseWriter, r *http.Request) {
			if w.requests.Add(1); w.version.Load() == 0 {
				backoff.Sleep(r.Context(), time.Second)
				fmt.Fprint(rw, `{"pending": true}`)
				return
			}
			fmt.Fprintf(rw, `{"digests": {"a.gguf": {"unet_gguf": "v%d"}}}`, w.version.Load())
		},
	}))
	return w
}

func runOn(t *testing.T, p *Pool, worker string, pr *comfy.Prompt) error {
	t.Helper()
	l, err := p.ReserveOn(pr, worker)
	if err != nil {
		return err
	}
	defer l.Release()
	return runOf(t, l, &heard{})
}

func TestReplacedModelIsNotMixed(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a, b := newDigestingWorker(t, 1), newDigestingWorker(t, 1)
		p, pr := started(t, Config{Poll: time.Second}, a.Worker, b.Worker), classPrompt(t, "SavePlain", `"value": "a.gguf"`)
		if err := errors.Join(runOn(t, p, "a", pr), runOn(t, p, "a", pr)); err != nil || b.requests.Load() != 1 {
			t.Fatalf("with equal files: %v, after %d requests to the other worker", err, b.requests.Load())
		}
		b.version.Store(2)
		if err := runOn(t, p, "b", pr); !errors.Is(err, comfy.ErrWorkerFault) || len(b.Prompts()) > 0 {
			t.Errorf("with a replaced file: %v, and the worker got %d prompts", err, len(b.Prompts()))
		}
		if err := p.Check(pr); err == nil || !strings.Contains(err.Error(), "unet_gguf/a.gguf (node 1) has the SHA-256 v1 on worker a and v2 on b") {
			t.Errorf("the refusal is %v", err)
		}
		requireDifferences(t, p, nil, []string{"the model file a.gguf has other content than on a"})
		a.version.Store(2)
		time.Sleep(defaultRefresh + 2*time.Second)
		if err := runOn(t, p, "a", pr); err != nil || a.Freed() != 1 || !strings.Contains(string(a.Prompts()[2]), rerunInput) {
			t.Errorf("after the copy, the old model must be unloaded: %v, %d requests to free memory", err, a.Freed())
		}
	})
}

func TestFirstPromptWaitsForAllDigests(t *testing.T) {
	simulate(t, func(t *testing.T) {
		a, b := newDigestingWorker(t, 0), newDigestingWorker(t, 0)
		p, pr := started(t, Config{Poll: time.Second}, a.Worker, b.Worker), classPrompt(t, "SavePlain", `"value": "a.gguf"`)
		l, err := p.ReserveOn(pr, "a")
		if err != nil {
			t.Fatal(err)
		}
		time.AfterFunc(3*time.Second, l.Interrupt)
		if err := runOf(t, l, &heard{}); !errors.Is(err, comfy.ErrInterrupted) {
			t.Errorf("an interrupt during the wait: %v", err)
		}
		l.Release()
		a.version.Store(1)
		time.AfterFunc(5*time.Second, func() { b.version.Store(2) })
		if err := runOn(t, p, "a", pr); !errors.Is(err, errModelsDiffer) || len(a.Prompts()) > 0 {
			t.Errorf("%v, and the worker got %d prompts", err, len(a.Prompts()))
		}
		time.Sleep(2 * time.Second) // for the handler of the cancelled request
	})
}

func TestSlowWorkerDoesNotHoldTheOthers(t *testing.T) {
	simulate(t, func(t *testing.T) {
		const grace = 100 * time.Millisecond
		a, b := newDigestingWorker(t, 1), newDigestingWorker(t, 0)
		p, pr := started(t, Config{Poll: time.Second, Grace: grace}, a.Worker, b.Worker), classPrompt(t, "SavePlain", `"value": "a.gguf"`)
		if err := errors.Join(runOn(t, p, "a", pr), runOn(t, p, "a", pr)); err != nil || b.requests.Load() != 1 {
			t.Fatalf("beside a worker that reads for ever: %v, after %d requests to it", err, b.requests.Load())
		}
		problem := make(chan string, 1)
		time.AfterFunc(hashingInGraces*grace/2, func() { problem <- p.State()[1].Problem })
		if err := runOn(t, p, "b", pr); !errors.Is(err, comfy.ErrWorkerFault) || !strings.Contains(err.Error(), "has not read a.gguf") || len(b.Prompts()) > 0 {
			t.Errorf("on that worker: %v, and it got %d prompts", err, len(b.Prompts()))
		}
		if got := <-problem; !strings.Contains(got, "computes the SHA-256 of a.gguf") || p.State()[1].Problem != "" {
			t.Errorf("the problem was %q, and is %q", got, p.State()[1].Problem)
		}
		b.version.Store(2)
		pr.ID = "later"
		if err := runOn(t, p, "b", pr); !errors.Is(err, errModelsDiffer) {
			t.Errorf("with its different file: %v", err)
		}
		time.Sleep(2 * time.Second) // for the handler of the cancelled request
	})
}

func TestUndeliveredDigestRequestUsesNoAttempt(t *testing.T) {
	for name, answer := range map[string]http.HandlerFunc{
		"a proxy's refusal":   func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusBadGateway) },
		"a broken connection": func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) },
	} {
		cfg := withPackClasses(map[string]http.HandlerFunc{"POST /api/distorch/model-digests": answer})
		p := started(t, Config{}, scripted(t, cfg), scripted(t, cfg))
		if err := runOn(t, p, "a", classPrompt(t, "SavePlain", `"value": "a.gguf"`)); !errors.Is(err, comfy.ErrWorkerFault) {
			t.Errorf("after %s: %v", name, err)
		}
	}
}
