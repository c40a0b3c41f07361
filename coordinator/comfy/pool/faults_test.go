// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// refusing returns a worker that answers POST /prompt with a status.
func refusing(t *testing.T, status int) *comfyworker.Worker {
	return scripted(t, comfyworker.Config{Intercept: func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPost && r.URL.Path == "/api/prompt" {
				w.WriteHeader(status)
				return
			}
			next.ServeHTTP(w, r)
		})
	}})
}

func TestProxyThatRefusesUsesNoAttempt(t *testing.T) {
	for _, status := range []int{302, 401, 403, 429, 502} {
		p := started(t, Config{}, refusing(t, status))
		if _, _, err := ran(t, p, prompted(t, "p", basic)); !errors.Is(err, comfy.ErrWorkerFault) {
			t.Errorf("%d: %v", status, err)
		}
	}
}

func TestPromptThatAProxyKeepsRefusingFails(t *testing.T) {
	simulate(t, testPromptThatAProxyKeepsRefusingFails)
}

func testPromptThatAProxyKeepsRefusingFails(t *testing.T) {
	for status, wantFailure := range map[int]bool{http.StatusForbidden: true, http.StatusTooManyRequests: false} {
		p, pr := started(t, Config{}, refusing(t, status)), prompted(t, "p", basic)
		for try := 1; try <= maxGatewayRefusals; try++ {
			eventually(t, p, "the worker is connected", func() bool { return p.State()[0].Live })
			_, _, err := ran(t, p, pr)
			if _, isFinal := errors.AsType[*comfy.PromptError](err); isFinal != (wantFailure && try == maxGatewayRefusals) {
				t.Errorf("status %d, refusal %d: %v", status, try, err)
			}
		}
	}
}

func TestPromptRunsOnceAfterAProxysTimeout(t *testing.T) {
	simulate(t, testPromptRunsOnceAfterAProxysTimeout)
}

func testPromptRunsOnceAfterAProxysTimeout(t *testing.T) {
	w := scripted(t, comfyworker.Config{Intercept: func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if r.Method == http.MethodPost && r.URL.Path == "/api/prompt" {
				next.ServeHTTP(httptest.NewRecorder(), r)
				w.WriteHeader(http.StatusGatewayTimeout)
				return
			}
			next.ServeHTTP(w, r)
		})
	}})
	if _, _, err := ran(t, started(t, Config{}, w), prompted(t, "p", basic)); err != nil || len(w.Prompts()) != 1 {
		t.Errorf("the worker got %d prompts: %v", len(w.Prompts()), err)
	}
}

func TestFailureOfOneWorkerGoesToAnother(t *testing.T) {
	failing := func(kind string) *comfyworker.Worker {
		return scripted(t, comfyworker.Config{Node: func(context.Context, comfyworker.Node, int) error {
			return &comfyworker.Exception{Type: kind, Message: "other words"}
		}})
	}
	for name, broken := range map[string]func() *comfyworker.Worker{
		"a full GPU":     func() *comfyworker.Worker { return failing("torch.OutOfMemoryError") },
		"a full disk":    func() *comfyworker.Worker { return failing("OSError") },
		"a server error": func() *comfyworker.Worker { return refusing(t, 500) },
	} {
		p, pr := started(t, Config{}, broken(), broken()), prompted(t, "p", basic)
		if h, _, err := ran(t, p, pr); !errors.Is(err, comfy.ErrWorkerFault) || h.last("execution_error") != nil {
			t.Errorf("%s: the first worker: %v", name, err)
		}
		if _, err := p.ReserveOn(pr, "a"); !errors.Is(err, comfy.ErrPassedOn) {
			t.Fatalf("%s: it returns to the first worker: %v", name, err)
		}
		_, worker, err := ran(t, p, pr)
		if _, isFinal := errors.AsType[*comfy.PromptError](err); !isFinal || worker != "b" {
			t.Errorf("%s: the last worker %s: %v", name, worker, err)
		}
	}
	p := started(t, Config{}, failing("ValueError"), failing("ValueError"))
	if _, _, err := ran(t, p, prompted(t, "p", basic)); err == nil || errors.Is(err, comfy.ErrWorkerLost) {
		t.Errorf("an error of the prompt: %v", err)
	}
}

func TestRefusedTokenIsReplaced(t *testing.T) {
	exceptions, _ := packCauses(t)
	refusal := &comfyworker.Exception{Type: exceptions["refused line"], Message: "other words"}
	w := packed(t, comfyworker.Config{Node: func(context.Context, comfyworker.Node, int) error { return refusal }}, "flux.safetensors")
	p := started(t, Config{ConnectRegistered: true, Connection: func(context.Context) (string, error) { return "line", nil }}, w)
	if _, _, err := ran(t, p, prompted(t, "p", basic)); !errors.Is(err, comfy.ErrWorkerFault) {
		t.Error(err)
	}
	eventually(t, p, "the pack has a new line", func() bool { return w.Connection() == "line" && p.State()[0].Live })
}

func TestOnlyRepeatedCrashesUseAttempts(t *testing.T) {
	simulate(t, testOnlyRepeatedCrashesUseAttempts)
}

func testOnlyRepeatedCrashesUseAttempts(t *testing.T) {
	var fatalStep atomic.Int32
	reached := make(chan struct{})
	cfg := comfyworker.Config{Listen: "127.0.0.1:8188", Node: func(ctx context.Context, _ comfyworker.Node, step int) error {
		if step == int(fatalStep.Load()) {
			time.Sleep(time.Second) // virtual time, in which the earlier frames arrive
			reached <- struct{}{}
			<-ctx.Done()
		}
		return nil
	}}
	w := scripted(t, cfg)
	p := started(t, Config{}, w)
	for _, c := range []struct {
		step      int32
		isExcused bool
	}{{1, false}, {2, true}, {3, true}, {2, false}} {
		fatalStep.Store(c.step)
		go func(w *comfyworker.Worker) { <-reached; w.Kill() }(w)
		if _, _, err := ran(t, p, prompted(t, "p", basic)); !errors.Is(err, comfy.ErrWorkerLost) || errors.Is(err, comfy.ErrWorkerFault) != c.isExcused {
			t.Errorf("%+v: %v", c, err)
		}
		w = scripted(t, cfg)
		eventually(t, p, "the worker is back", func() bool { return p.State()[0].Live })
	}
}

func TestAbsentWorkerIsRemembered(t *testing.T) { simulate(t, testAbsentWorkerIsRemembered) }

func testAbsentWorkerIsRemembered(t *testing.T) {
	files := usual()
	files["UNETLoader.unet_name"] = []string{"other.safetensors"}
	able, other := scripted(t, comfyworker.Config{}), scripted(t, comfyworker.Config{Files: files})
	all := []Registration{{Name: "able", URL: able.URL()}, {Name: "other", URL: other.URL()}}
	here, blobs, pr := make(roster), blobstore.NewMemory(), prompted(t, "p", basic)
	p := started(t, Config{Workers: here.follow, Blobs: blobs, Poll: time.Second})
	waits := func(cause string) func() bool {
		return func() bool {
			_, err := p.Candidates(pr)
			return p.Check(pr) == nil && err != nil && strings.Contains(err.Error(), cause)
		}
	}
	here <- all
	eventually(t, p, "both answer", func() bool { return len(p.liveWorkers()) == 2 })
	able.Kill()
	eventually(t, p, "the prompt waits", waits("worker able does not answer"))
	here <- nil
	synctest.Wait() // the descriptions are stored in the background

	here = make(roster)
	p = started(t, Config{Workers: here.follow, Blobs: blobs, Poll: time.Second})
	time.Sleep(2 * removedLifetime)
	eventually(t, p, "the prompt waits in the next process, which has no worker", waits("worker able was removed"))
	here <- all
	time.Sleep(2 * removedLifetime)
	eventually(t, p, "the prompt waits for a registered worker", waits("worker able does not answer"))
	here <- all[1:]
	time.Sleep(removedLifetime - time.Minute)
	eventually(t, p, "the prompt waits for a removed worker", waits("worker able was removed"))
	time.Sleep(2 * time.Minute)
	if _, err := blobs.Get(t.Context(), descriptionKey("able")); p.Check(pr) == nil || !errors.Is(err, blobstore.ErrNotFound) {
		t.Errorf("the removed worker is not forgotten: %v", err)
	}
}
