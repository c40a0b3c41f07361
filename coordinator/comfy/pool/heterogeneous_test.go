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

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// withResize describes a worker whose class Resize has the given inputs.
func withResize(inputs string) comfyworker.Config {
	return comfyworker.Config{Classes: map[string]json.RawMessage{"Resize": json.RawMessage(`{"input": {` + inputs + `}, "output": []}`)}}
}

func resizePrompt(t *testing.T, inputs string) *comfy.Prompt {
	return prompted(t, "p", `{"1": {"class_type": "Resize", "inputs": {`+inputs+`}}}`)
}

func candidateNames(p *Pool, pr *comfy.Prompt) (names string, err error) {
	all, err := p.Candidates(pr)
	for _, c := range all {
		names += c.Worker
	}
	return names, err
}

func requireDifferences(t *testing.T, p *Pool, want ...[]string) {
	t.Helper()
	for i, s := range p.State() {
		if got := s.Proto().GetDifferences(); !slices.Equal(got, want[i]) {
			t.Errorf("the differences of %s are %q, want %q", s.Name, got, want[i])
		}
	}
}

func TestPromptsGoToWorkersThatDeclareTheirInputs(t *testing.T) {
	newer := scripted(t, withResize(`"optional": {"mirror": ["BOOLEAN"]}`))
	p := started(t, Config{}, scripted(t, withResize("")), newer, scripted(t, withResize(`"required": {"mirror": ["BOOLEAN"]}`)))
	for inputs, want := range map[string]string{``: "ab", `"mirror": true`: "bc", `"mirror.axis": 1`: "bc", `"unknown": 1`: "ab"} {
		if got, err := candidateNames(p, resizePrompt(t, inputs)); got != want {
			t.Errorf("with the inputs {%s} the candidates are %q (%v), want %q", inputs, got, err, want)
		}
	}
	if _, err := p.ReserveOn(resizePrompt(t, `"mirror": true`), "a"); !errors.Is(err, comfy.ErrBusy) {
		t.Errorf("reserving the older worker: %v, want ErrBusy", err)
	}
	requireDifferences(t, p, []string{"node Resize lacks the input mirror, which b has"}, nil, []string{"node Resize requires the input mirror, which is optional on b"})
}

func TestPromptWaitsForTheWorkerThatDeclaresItsInput(t *testing.T) {
	newer := scripted(t, withResize(`"optional": {"mirror": ["BOOLEAN"]}`))
	p := started(t, Config{}, scripted(t, withResize("")), newer)
	newer.Kill()
	eventually(t, p, "b is disconnected", func() bool { return len(p.liveWorkers()) == 1 })
	pr := resizePrompt(t, `"mirror": true`)
	if _, err := p.Candidates(pr); p.Check(pr) != nil || err == nil || !strings.Contains(err.Error(), "worker b does not answer") {
		t.Errorf("Candidates returned %v, want that a valid prompt waits for b", err)
	}
}

func TestUnknownInputWaitsForAWorkerThatIsConnecting(t *testing.T) {
	p := started(t, Config{}, scripted(t, withResize("")))
	connecting := &worker{pool: p, registration: Registration{Name: "b"}}
	p.mu.Lock()
	p.workers["b"] = connecting
	p.mu.Unlock()
	pr := resizePrompt(t, `"mirror": true`)
	if _, err := p.ReserveOn(pr, "a"); !errors.Is(err, comfy.ErrBusy) {
		t.Fatalf("while b connects: %v, want ErrBusy", err)
	}
	changed := p.Changed()
	connecting.markDown(context.DeadlineExceeded, false)
	<-changed
	if _, err := p.ReserveOn(pr, "a"); err != nil {
		t.Errorf("after b has failed to connect: %v", err)
	}
}

func TestPromptsGoToWorkersThatHaveTheirEmbeddings(t *testing.T) {
	p := started(t, Config{},
		scripted(t, comfyworker.Config{Embeddings: []string{"soft"}, Sizes: map[string]int64{"sd.safetensors": 100}}),
		scripted(t, comfyworker.Config{Embeddings: []string{"soft", `styles\ink`}, Sizes: map[string]int64{"sd.safetensors": 200}}))
	for text, want := range map[string]string{
		"embedding:soft": "ab", "embedding:nowhere": "ab", "(embedding:styles/ink:1.2)": "b", "a cat, embedding:ink.pt, sharp": "b",
	} {
		if got, err := candidateNames(p, prompted(t, "p", strings.Replace(basic, "a red circle", text, 1))); got != want {
			t.Errorf("for %q the candidates are %q (%v), want %q", text, got, err, want)
		}
	}
	requireDifferences(t, p, []string{"lacks the embedding styles/ink, which b has"}, []string{"checkpoints/sd.safetensors has 200 bytes, but 100 on a"})
}
