// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// endpointRig is a coordinator with the ComfyUI remote worker endpoint.
type endpointRig struct {
	*testing.T
	control pb.ControlClient
}

const endpointURL = "http://127.0.0.1:8288"

func startEndpoint(t *testing.T) endpointRig {
	cfg := testConfig(t.TempDir())
	cfg.Comfy.Listen = strings.TrimPrefix(endpointURL, "http://")
	return endpointRig{t, pb.NewControlClient(operator(t, startCoordinator(t, cfg)))}
}

func (r endpointRig) add(req *pb.AddComfyWorkerRequest) {
	r.Helper()
	if _, err := r.control.AddComfyWorker(r.Context(), req); err != nil {
		r.Fatal(err)
	}
}

func (r endpointRig) remove(name string) {
	r.Helper()
	if _, err := r.control.RemoveComfyWorker(r.Context(), &pb.RemoveComfyWorkerRequest{Name: name}); err != nil {
		r.Fatal(err)
	}
}

func (r endpointRig) list() *pb.ListComfyWorkersResponse {
	r.Helper()
	list, err := r.control.ListComfyWorkers(r.Context(), &pb.ListComfyWorkersRequest{})
	if err != nil {
		r.Fatal(err)
	}
	return list
}

func (r endpointRig) awaitBlockage(cause string) {
	r.Helper()
	eventually(r.T, "the list names "+cause, func() bool { return strings.Contains(fmt.Sprint(r.list().Blockages), cause) })
}

// submit queues a prompt and returns its id.
func (r endpointRig) submit(prompt string) string {
	r.Helper()
	var queued struct {
		ID string `json:"prompt_id"`
	}
	if err := json.Unmarshal(httpBody(r.T, "POST", endpointURL+"/prompt", prompt), &queued); err != nil {
		r.Fatal(err)
	}
	return queued.ID
}

// refusal returns the status and the body of a refused prompt.
func (r endpointRig) refusal(prompt string) string {
	r.Helper()
	req, _ := http.NewRequestWithContext(testContext(r.T), "POST", endpointURL+"/prompt", strings.NewReader(prompt))
	resp, err := (&http.Transport{DialContext: network.Dialer{}.DialContext, DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		r.Fatal(err)
	}
	defer resp.Body.Close()
	body, _ := io.ReadAll(resp.Body)
	return fmt.Sprintf("%d %s", resp.StatusCode, body)
}

// awaitOutcome waits for a prompt's history entry, which must contain want.
func (r endpointRig) awaitOutcome(id, want string) {
	r.Helper()
	var entry string
	eventually(r.T, "the prompt has ended", func() bool {
		entry = string(httpBody(r.T, "GET", endpointURL+"/history/"+id, ""))
		return strings.Contains(entry, "status_str")
	})
	if !strings.Contains(entry, want) {
		r.Errorf("no %s in %s", want, entry)
	}
}

func TestPromptsWaitForAbsentWorkers(t *testing.T) { simulate(t, testPromptsWaitForAbsentWorkers) }

func testPromptsWaitForAbsentWorkers(t *testing.T) {
	r, unknownClass := startEndpoint(t), strings.Replace(comfyPrompt, "EmptyImage", "NewNode", 1)
	valid, invalid := r.submit(comfyPrompt), r.submit(strings.Replace(comfyPrompt, "16", `"wide"`, 1))
	r.awaitBlockage("no ComfyUI worker is available")
	w := startComfyWorker(t, comfyworker.Config{})
	r.add(&pb.AddComfyWorkerRequest{Name: "den", Url: w.URL()})
	r.awaitOutcome(valid, "execution_success")
	r.awaitOutcome(invalid, "prompt_outputs_failed_validation")

	w.Kill()
	eventually(t, "the worker is unreachable", func() bool { return !r.list().Workers[0].Live })
	whileAway := r.submit(comfyPrompt)
	r.awaitBlockage("worker den does not answer")
	if got := r.refusal(unknownClass); !strings.HasPrefix(got, "400") {
		t.Errorf("a class that no worker has: %s", got)
	}
	r.remove("den")
	r.awaitBlockage("no ComfyUI worker is available")
	whileRemoved := r.submit(comfyPrompt)

	r.add(&pb.AddComfyWorkerRequest{Name: "attic", Url: "http://127.0.0.1:8189", Unchecked: true})
	eventually(t, "the new worker was tried", func() bool { return r.list().Workers[0].Problem != "" })
	if got := r.refusal(unknownClass); !strings.HasPrefix(got, "503") || !strings.Contains(got, "worker attic has never answered") {
		t.Errorf("a class that an unknown worker may have: %s", got)
	}
	startComfyWorker(t, comfyworker.Config{Listen: "127.0.0.1:8189"})
	r.awaitOutcome(whileAway, "execution_success")
	r.awaitOutcome(whileRemoved, "execution_success")
}

// TestWorkerIsAddedAgain removes a worker more often than a prompt has attempts. Like the real node pack, this one
// keeps listing its models after its token is revoked.
func TestWorkerIsAddedAgain(t *testing.T) { simulate(t, testWorkerIsAddedAgain) }

func testWorkerIsAddedAgain(t *testing.T) {
	var w *comfyworker.Worker
	var revoked atomic.Value
	var isHeld atomic.Bool
	isHeld.Store(true)
	running := make(chan struct{}, 1)
	w = startComfyWorker(t, comfyworker.Config{Node: func(ctx context.Context, _ comfyworker.Node, _ int) error {
		if revoked.Load() == w.Connection() {
			return &comfyworker.Exception{Type: "DistorchNotConnected", Message: "other words"}
		}
		if isHeld.Load() {
			running <- struct{}{}
			<-ctx.Done()
		}
		return nil
	}})
	r := startEndpoint(t)
	r.add(&pb.AddComfyWorkerRequest{Name: "den", Url: w.URL()})
	ids := []string{r.submit(comfyPrompt), r.submit(comfyPrompt), r.submit(comfyPrompt)}
	for round := range 5 {
		select {
		case <-running:
		case <-time.After(time.Minute):
			t.Fatalf("no prompt runs in round %d", round)
		}
		isHeld.Store(round < 4)
		revoked.Store(w.Connection())
		r.remove("den")
		r.awaitBlockage("no ComfyUI worker is available")
		r.add(&pb.AddComfyWorkerRequest{Name: "den", Url: w.URL()})
	}
	for _, id := range ids {
		r.awaitOutcome(id, "execution_success")
	}
}

func TestPromptForDisconnectedPack(t *testing.T) { simulate(t, testPromptForDisconnectedPack) }

func testPromptForDisconnectedPack(t *testing.T) {
	start := func(menu string) *comfyworker.Worker {
		loader := `{"input": {"required": {"model": ` + menu + `}}, "output": [], "output_node": true}`
		return startComfyWorker(t, comfyworker.Config{Listen: "127.0.0.1:8188", Classes: map[string]json.RawMessage{"DistorchLoadDiffusionModel": []byte(loader)}})
	}
	const disconnected = `[["(no cluster)"], {"distorch_problem": "unavailable"}]`
	const prompt = `{"prompt": {"1": {"class_type": "DistorchLoadDiffusionModel", "inputs": {"model": "flux.safetensors"}}}}`
	r, w := startEndpoint(t), start(disconnected)
	awaitWorker := func(hasProblem bool) {
		eventually(t, "the worker has connected", func() bool { got := r.list().Workers[0]; return got.Live && (got.Problem != "") == hasProblem })
	}
	r.add(&pb.AddComfyWorkerRequest{Name: "den", Url: w.URL()})
	awaitWorker(true)
	if got := r.refusal(prompt); !strings.HasPrefix(got, "503") {
		t.Errorf("before the pack has ever connected: %s", got)
	}
	w.Kill()
	w = start(`[["flux.safetensors"]]`)
	awaitWorker(false)
	w.Kill()
	start(disconnected)
	awaitWorker(true)
	r.submit(prompt)
	r.awaitBlockage("the node pack of worker den is not connected")
}
