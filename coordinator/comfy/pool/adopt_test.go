// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// testJournal is a sink that keeps the last checkpoint.
type testJournal struct {
	heard
	prompt *comfy.Prompt
	state  json.RawMessage
	saved  func() // called after each checkpoint; may be nil
}

func (j *testJournal) Prompt() *comfy.Prompt   { return j.prompt }
func (j *testJournal) IsDelivered(string) bool { return false }
func (j *testJournal) Recall(m comfy.Message)  { j.Text(m) }

func (j *testJournal) Checkpoint(_ context.Context, state json.RawMessage) error {
	if j.state = state; j.saved != nil {
		j.saved()
	}
	return nil
}

// TestAdoptionKeepsFramesAndAliases checks that another pool receives the live frames of a prompt
// whose loader was replaced, and reports the failure under the client's node.
func TestAdoptionKeepsFramesAndAliases(t *testing.T) {
	files, proceed := usual(), make(chan struct{})
	files["CheckpointLoaderSimple.ckpt_name"] = []string{"sub/sd.safetensors"}
	w := packed(t, comfyworker.Config{Files: files, Node: func(ctx context.Context, n comfyworker.Node, _ int) error {
		select {
		case <-proceed:
		case <-ctx.Done():
		}
		if n.Class == DefaultLoader {
			return errors.New("cluster is not reachable")
		}
		return nil
	}}, "sd.safetensors")
	earlier := clustered(t, []Model{{File: "sd.safetensors", Paths: []string{"/srv/checkpoints/sub/sd.safetensors"}}}, w)
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	first := &testJournal{prompt: prompted(t, "p", checkpoint)}
	first.on = func(comfy.Message) { stop() }
	l, err := earlier.Reserve(first.prompt)
	if err != nil {
		t.Fatal(err)
	}
	if err := l.Run(ctx, first); !errors.Is(err, context.Canceled) {
		t.Fatal(err)
	}

	p := started(t, Config{}, w)
	adopted := p.Adopt("a", json.RawMessage(strings.Replace(string(first.state), `"accepted":true,`, "", 1)))
	if _, err := p.Reserve(first.prompt); !errors.Is(err, comfy.ErrBusy) {
		t.Errorf("reserving the adopted worker: %v", err)
	}
	next := &testJournal{prompt: first.prompt, saved: func() { close(proceed) }} // once it has found the prompt
	err = adopted.Run(t.Context(), next)
	adopted.Release()
	if failed, ok := errors.AsType[*comfy.PromptError](err); !ok || failed.Node != "1" || failed.NodeType != "CheckpointLoaderSimple" {
		t.Errorf("got error %v", err)
	}
	if kinds := next.kinds(); !slices.Contains(kinds, "executing 1") || strings.Contains(strings.Join(kinds, " "), "_distorch") {
		t.Errorf("got frames %q", kinds)
	}
	if _, err := p.Reserve(first.prompt); err != nil {
		t.Errorf("reserving the released worker: %v", err)
	}
}

func TestAdoptedWorkerDoesNotReturn(t *testing.T) {
	here := make(roster)
	p := started(t, Config{Workers: here.follow, Silence: time.Millisecond, Grace: time.Millisecond})
	removed := p.Adopt("gone", json.RawMessage(`{"id":"x","accepted":true}`))
	if err := removed.Run(t.Context(), &testJournal{}); !errors.Is(err, comfy.ErrNotStarted) {
		t.Errorf("a removed worker uses an attempt: %v", err)
	}
	removed.Release()
	w := scripted(t, comfyworker.Config{})
	w.Kill()
	here <- []Registration{{Name: "gone", URL: w.URL()}}
	eventually(t, p, "the worker is registered", func() bool { return len(p.State()) == 1 })
	for state, want := range map[string]error{
		`{"id":"x","accepted":true}`: comfy.ErrWorkerLost,
		`{"id":"x"}`:                 comfy.ErrNotStarted,
		`[]`:                         comfy.ErrNotStarted,
	} {
		l := p.Adopt("gone", json.RawMessage(state))
		if err := l.Run(t.Context(), &testJournal{}); !errors.Is(err, want) {
			t.Errorf("%s: got %v, want %v", state, err, want)
		}
		l.Release()
	}
}

// A coordinator stops its pool and its runs at about the same time. If the pool is first, its runs must
// stay adoptable instead of running again.
func TestStoppingThePoolLosesNoWorker(t *testing.T) { simulate(t, testStoppingThePoolLosesNoWorker) }

func testStoppingThePoolLosesNoWorker(t *testing.T) {
	w := scripted(t, comfyworker.Config{Node: func(ctx context.Context, _ comfyworker.Node, _ int) error {
		<-ctx.Done()
		return ctx.Err()
	}})
	p, err := New(Config{Dir: t.TempDir(), Workers: func(ctx context.Context, fn func([]Registration)) error {
		fn([]Registration{{Name: "a", URL: w.URL()}})
		<-ctx.Done()
		return nil
	}})
	if err != nil {
		t.Fatal(err)
	}
	poolCtx, stopPool := context.WithCancel(testContext(t))
	defer stopPool()
	go p.Run(poolCtx)
	eventually(t, p, "the worker answers", func() bool { return len(p.liveWorkers()) == 1 })
	journal := &testJournal{prompt: prompted(t, "p", basic)}
	journal.on = func(comfy.Message) { stopPool() }
	l, err := p.Reserve(journal.prompt)
	if err != nil {
		t.Fatal(err)
	}
	defer l.Release()
	defer p.http.CloseIdleConnections()
	ctx, stop := context.WithTimeout(testContext(t), time.Second)
	defer stop()
	if err := l.Run(ctx, journal); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("the run ended with %v", err)
	}
}

// The removal of a worker withdraws its prompt. A backup from before that still has the prompt on that worker.
func TestWithdrawnPromptRunsAgainAfterARestore(t *testing.T) {
	simulate(t, testWithdrawnPromptRunsAgainAfterARestore)
}

func testWithdrawnPromptRunsAgainAfterARestore(t *testing.T) {
	p := started(t, Config{}, scripted(t, comfyworker.Config{Node: func(ctx context.Context, _ comfyworker.Node, _ int) error {
		<-ctx.Done()
		return ctx.Err()
	}}))
	first := &testJournal{prompt: prompted(t, "p", basic)}
	l, err := p.Reserve(first.prompt)
	if err != nil {
		t.Fatal(err)
	}
	first.on = func(comfy.Message) { l.Interrupt() }
	if err := l.Run(testContext(t), first); !errors.Is(err, comfy.ErrInterrupted) {
		t.Fatal(err)
	}
	l.Release()
	for isCancelled, want := range map[bool]error{false: comfy.ErrWorkerFault, true: comfy.ErrInterrupted} {
		adopted, next := p.Adopt("a", first.state), &testJournal{prompt: first.prompt}
		if isCancelled {
			adopted.Interrupt()
		}
		if err := adopted.Run(testContext(t), next); !errors.Is(err, want) || (next.last("execution_interrupted") != nil) != isCancelled {
			t.Errorf("cancelled by its client: %v; got %v and the frames %q", isCancelled, err, next.kinds())
		}
		adopted.Release()
	}
}
