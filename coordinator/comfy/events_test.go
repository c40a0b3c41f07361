// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"net/http"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/internal/event"
)

// What is told of prompts, those that fail and those that are taken back among them.
func TestPromptEvents(t *testing.T) {
	var mu sync.Mutex
	var told []event.Event
	g := newGate()
	s, base := serve(t, Config{Backend: newFake(t, 1, g.play), Events: func(e event.Event) {
		mu.Lock()
		defer mu.Unlock()
		if f, ok := e.(event.PromptFinished); ok {
			if f.Seconds <= 0 {
				t.Errorf("%s took %v s", f.Prompt, f.Seconds)
			}
			if (f.WorkerSeconds > 0) != (f.Worker != "") || f.Client != "127.0.0.1" {
				t.Errorf("%s of client %q held worker %q for %v s", f.Prompt, f.Client, f.Worker, f.WorkerSeconds)
			}
			f.Seconds, f.WorkerSeconds, f.Client = 0, 0, ""
			e = f
		}
		if _, dependsOnTiming := e.(event.PromptWaiting); !dependsOnTiming {
			told = append(told, e)
		}
	}})
	post(t, base+"/prompt", imagePrompt("a", ""), http.StatusOK)
	<-g.began
	post(t, base+"/prompt", imagePrompt("b", ""), http.StatusOK)
	post(t, base+"/queue", []byte(`{"delete":["b"]}`), http.StatusOK)
	post(t, base+"/prompt", imagePrompt("c", ""), http.StatusOK)
	post(t, base+"/queue", []byte(`{"clear":true}`), http.StatusOK)
	g.open <- &PromptError{Type: "OutOfMemory", Message: "the card is full"}
	waitRecord(t, s, "a")
	mu.Lock()
	defer mu.Unlock()
	want := []event.Event{
		event.PromptQueued{Prompt: "a", Queue: 1}, event.PromptBegan{Prompt: "a", Worker: "fake"},
		event.PromptQueued{Prompt: "b", Queue: 2}, event.PromptFinished{Prompt: "b", Outcome: event.OutcomeCancelled, Queue: 1},
		event.PromptQueued{Prompt: "c", Queue: 2}, event.PromptFinished{Prompt: "c", Outcome: event.OutcomeCancelled, Queue: 1},
		event.PromptFinished{Prompt: "a", Worker: "fake", Outcome: event.OutcomeFailed, Why: "the card is full"},
	}
	if d := cmp.Diff(want, told); d != "" {
		t.Errorf("(-want +got):\n%s", d)
	}
}
