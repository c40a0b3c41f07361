// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// withPackClasses returns a worker's configuration with classes of a node pack, and ComfyUI's class for model states.
// The worker has distorch's node pack if routes, which are its answers by path, is not nil.
func withPackClasses(routes map[string]http.HandlerFunc) comfyworker.Config {
	cfg := comfyworker.Config{Classes: map[string]json.RawMessage{}}
	for name, module := range map[string]string{
		"SaveCount": "custom_nodes.Pack", "SavePlain": "custom_nodes.Pack", "SaveLoaded": "custom_nodes.Pack", "SaveModelState": "comfy_extras.nodes_model_state",
	} {
		cfg.Classes[name] = fmt.Appendf(nil, `{"input": {"required": {"value": ["STRING"]}}, "output": [], "output_node": true, "python_module": %q}`, module)
	}
	cfg.Classes["OpenModelState"] = json.RawMessage(`{"input": {}, "output": [], "output_node": true, "python_module": "comfy_extras.nodes_model_state"}`)
	if routes != nil {
		cfg.Classes[DefaultLoader] = json.RawMessage(ours)
	}
	cfg.Intercept = func(next http.Handler) http.Handler {
		mux := http.NewServeMux()
		for path, h := range routes {
			mux.Handle(path, h)
		}
		mux.Handle("/", next)
		return mux
	}
	return cfg
}

func classPrompt(t *testing.T, class, inputs string) *comfy.Prompt {
	return prompted(t, "p", `{"1": {"class_type": "`+class+`", "inputs": {`+inputs+`}}}`)
}

func requireCandidates(t *testing.T, p *Pool, pr *comfy.Prompt, want string) {
	t.Helper()
	if got, err := candidateNames(p, pr); got != want {
		t.Errorf("the candidates of %s are %q (%v), want %q", pr.Graph, got, err, want)
	}
}

func TestOnlyPromptsWithStateStayOnOneWorker(t *testing.T) {
	reporting := withPackClasses(map[string]http.HandlerFunc{"/api/distorch/node-state": answering(
		`{"SaveCount": {"cause": "it counts"}, "SavePlain": {"cause": "it batches", "only_with": ["batch"]}, "SaveLoaded": {"cause": "it changes", "explained_by_file": true}}`)})
	p := started(t, Config{}, scripted(t, reporting), scripted(t, withPackClasses(nil)))
	assigned := prompted(t, "p", `{"1": {"class_type": "SaveCount", "inputs": {}, "_meta": {"title": "Count @b"}}}`)
	assigned.Assigned = []string{"b"}
	requireCandidates(t, p, classPrompt(t, "SaveCount", ""), "a")
	for pr, want := range map[*comfy.Prompt]string{
		prompted(t, "p", basic): "ab", classPrompt(t, "SavePlain", ""): "ab", classPrompt(t, "SaveModelState", ""): "a", assigned: "b",
		classPrompt(t, "SavePlain", `"batch": 1`): "a", classPrompt(t, "SaveLoaded", ""): "a", classPrompt(t, "SaveLoaded", `"model_name": "a.pth"`): "ab",
	} {
		requireCandidates(t, p, pr, want)
	}
	if _, err := p.ReserveOn(classPrompt(t, "SaveCount", ""), "b"); !errors.Is(err, comfy.ErrBusy) {
		t.Errorf("reserving the other worker: %v", err)
	}
	if got := strings.Join(p.State()[0].Differences, ""); !strings.Contains(got, "SaveCount run only here, in order. That node may have state, because it counts") {
		t.Errorf("the list says %q", got)
	}
	withoutPack := started(t, Config{}, scripted(t, withPackClasses(nil)), scripted(t, withPackClasses(nil)))
	requireCandidates(t, withoutPack, classPrompt(t, "SavePlain", ""), "a")
	requireCandidates(t, withoutPack, prompted(t, "p", basic), "ab")
}

func TestPromptsWithStateRunInOrder(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var mu sync.Mutex
		var order []string
		cfg := withPackClasses(nil)
		cfg.Node = func(_ context.Context, n comfyworker.Node, _ int) error {
			time.Sleep(time.Second)
			mu.Lock()
			defer mu.Unlock()
			order = append(order, string(n.Inputs["value"]))
			return nil
		}
		a, b := scripted(t, cfg), scripted(t, cfg)
		p := started(t, Config{Poll: time.Second}, a, b)
		s := startSplitServer(t, p, t.TempDir(), &recordMap{all: map[string][]byte{}})
		for i, class := range slices.Repeat([]string{"SaveCount", "SavePlain"}, 3) {
			s.submit(classPrompt(t, class, fmt.Sprintf(`"value": "%d"`, i)))
		}
		s.awaitHistory(t, p, 6)
		mu.Lock()
		defer mu.Unlock()
		if got := strings.Join(order, ""); got != `"0""1""2""3""4""5"` || len(b.Prompts()) > 0 {
			t.Errorf("the order is %s, and b ran %d prompts", got, len(b.Prompts()))
		}
	})
}

func TestHomeSurvivesRestarts(t *testing.T) {
	simulate(t, func(t *testing.T) {
		cfg, blobs := withPackClasses(nil), blobstore.NewMemory()
		a, b := scripted(t, cfg), scripted(t, cfg)
		count, chat := classPrompt(t, "SaveCount", ""), classPrompt(t, "SaveModelState", "")
		onlyB := Config{Blobs: blobs, Poll: time.Second, Workers: func(ctx context.Context, fn func([]Registration)) error {
			fn([]Registration{{Name: "b", URL: b.URL()}})
			<-ctx.Done()
			return nil
		}}
		first := started(t, onlyB, b)
		time.Sleep(time.Second)
		requireCandidates(t, first, count, "b")
		requireCandidates(t, first, chat, "b")
		time.Sleep(time.Second)

		p := started(t, Config{Blobs: blobs, Poll: time.Second}, a, b) // a would be the first choice
		time.Sleep(time.Second)
		requireCandidates(t, p, count, "b")
		if to, err := p.chooseRecipients(&comfy.Forwarded{IsChat: true}); err != nil || len(to) != 1 || to[0].registration.Name != "b" {
			t.Errorf("a chat's request goes to %v (%v)", to, err)
		}
		b.Kill()
		time.Sleep(5 * time.Second)
		if _, err := p.Candidates(count); p.Check(count) != nil || err == nil || !strings.Contains(err.Error(), "b holds the state of pack; after `distorch comfy remove b`") {
			t.Errorf("without the home: %v", err)
		}
		if _, err := p.chooseRecipients(&comfy.Forwarded{IsChat: true}); err == nil {
			t.Error("another worker answers for the chats")
		}
		requireCandidates(t, p, prompted(t, "p", basic), "a")
		cfg.Listen = b.Address()
		scripted(t, cfg)
		time.Sleep(2 * maxDelay)
		requireCandidates(t, p, count, "b")
		if got := strings.Join(p.State()[1].Differences, ""); strings.Count(got, "the state in its memory is lost") != 1 {
			t.Errorf("the list says %q", got)
		}
	})
}

func TestHomeThatLacksAModelIsExplained(t *testing.T) {
	lacking := withPackClasses(nil)
	lacking.Files = usual()
	lacking.Files["UNETLoader.unet_name"] = []string{"other.safetensors"}
	p := started(t, Config{}, scripted(t, lacking), scripted(t, withPackClasses(nil)))
	needsB := prompted(t, "p", strings.Replace(basic, "{", `{"99": {"class_type": "SaveCount", "inputs": {"value": ["4", 0]}},`, 1))
	requireCandidates(t, p, classPrompt(t, "SaveCount", ""), "a")
	if err := p.Check(needsB); err == nil || !strings.Contains(err.Error(), "Worker a holds that state, but lacks UNETLoader.unet_name") {
		t.Errorf("the refusal is %v", err)
	}
}

func withModelStates(t *testing.T, list string) *comfyworker.Worker {
	cfg := withPackClasses(nil)
	cfg.Pages = map[string]string{"/api/chat/files": list, "/chat/files": list}
	return scripted(t, cfg)
}

func TestModelStateNeverStartsEmptyBesideItsFile(t *testing.T) {
	p := started(t, Config{}, withModelStates(t, `[]`), withModelStates(t, `["x"]`), withModelStates(t, `["y", "z"]`))
	requireChat := func(filename, want string) {
		t.Helper()
		to, err := p.chooseRecipients(&comfy.Forwarded{IsChat: true, Query: url.Values{"filename": {filename}}})
		if err == nil && to[0].registration.Name != want || err != nil && want != "" {
			t.Errorf("the chat %q goes to %v (%v), want %q", filename, to, err, want)
		}
	}
	requireChat("", "c")
	requireChat("x", "b")
	for _, inputs := range []string{`"filename": "x.safetensors"`, `"filename": "new"`, `"filename": "y", "mode": "create state"`} {
		requireCandidates(t, p, classPrompt(t, "OpenModelState", inputs), "b")
	}
	for _, inputs := range []string{`"filename": "y"`, `"filename": ["2", 0]`} {
		if err := p.Check(classPrompt(t, "OpenModelState", inputs)); err == nil || !strings.Contains(err.Error(), "copy models/model_states/y.safetensors to b") {
			t.Errorf("%s: %v", inputs, err)
		}
	}
	requireChat("", "b")
	requireChat("y", "")
}

func TestPodStaysHomeUntilItIsGone(t *testing.T) {
	simulate(t, func(t *testing.T) {
		cfg, blobs, count := withPackClasses(nil), blobstore.NewMemory(), classPrompt(t, "SaveCount", "")
		a, b := scripted(t, cfg), scripted(t, cfg)
		podA, podB := Registration{Name: "a", URL: a.URL(), Scaled: true}, Registration{Name: "b", URL: b.URL(), Scaled: true}
		start := func(first Registration) (*Pool, func(...Registration)) {
			var register func([]Registration)
			p := started(t, Config{Blobs: blobs, Poll: 10 * time.Second, Workers: func(ctx context.Context, fn func([]Registration)) error {
				register = fn
				fn([]Registration{first})
				<-ctx.Done()
				return nil
			}}, a)
			time.Sleep(time.Second)
			return p, func(all ...Registration) { register(all); time.Sleep(time.Second) }
		}
		requireWait := func(p *Pool) {
			t.Helper()
			if got, err := candidateNames(p, count); p.Check(count) != nil || err == nil || !strings.Contains(err.Error(), "pod b holds the state of pack") {
				t.Errorf("the candidates are %q (%v)", got, err)
			}
		}
		first, _ := start(podB)
		requireCandidates(t, first, count, "b")
		time.Sleep(time.Second)

		p, register := start(podA) // after a restart, b is not ready yet
		withoutB, _ := start(podA)
		requireWait(p)
		register(podA, podB)
		requireCandidates(t, p, count, "b")
		b.Kill()
		time.Sleep(time.Second)
		requireWait(p)
		register(podA)
		requireCandidates(t, p, count, "a")
		time.Sleep(podReturnInGraces * defaultGrace)
		requireCandidates(t, withoutB, count, "a")
	})
}

// countingFarm has two workers that record the values of the node SaveCount. Samplers run once release is closed.
type countingFarm struct {
	*Pool
	splitServer
	scripted []*comfyworker.Worker
	release  chan struct{}

	mu    sync.Mutex
	order string
}

func startCountingFarm(t *testing.T) *countingFarm {
	f := &countingFarm{release: make(chan struct{})}
	for range 2 {
		cfg := withPackClasses(nil)
		cfg.CanTransfer = true
		cfg.Node = func(ctx context.Context, n comfyworker.Node, step int) error {
			if n.Class == "KSampler" {
				select {
				case <-f.release:
				case <-ctx.Done():
				}
			} else if n.Class == "SaveCount" && step == 0 {
				f.mu.Lock()
				defer f.mu.Unlock()
				f.order += string(n.Inputs["value"])
			}
			return nil
		}
		f.scripted = append(f.scripted, scripted(t, cfg))
	}
	f.Pool = started(t, Config{Poll: time.Second}, f.scripted...)
	f.splitServer = startSplitServer(t, f.Pool, t.TempDir(), &recordMap{all: map[string][]byte{}})
	return f
}

// submitInOrder queues each prompt after the farm has come to rest, and returns their ids.
func (f *countingFarm) submitInOrder(t *testing.T, prompts ...*comfy.Prompt) (ids []string) {
	t.Helper()
	for _, pr := range prompts {
		status, body := f.submit(pr)
		if status != http.StatusOK {
			t.Fatalf("%d %s", status, body)
		}
		answer, _ := asObject([]byte(body))
		ids = append(ids, answer.Text("prompt_id"))
		synctest.Wait()
	}
	return ids
}

func (f *countingFarm) requireOrder(t *testing.T, want string) {
	t.Helper()
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.order != want {
		t.Errorf("the order is %s, want %s", f.order, want)
	}
}

// splitCount returns a prompt that samples on worker b, and has a node with state.
func splitCount(t *testing.T) *comfy.Prompt {
	return assign(t, strings.Replace(basic, "{", `{"99": {"class_type": "SaveCount", "inputs": {"value": "split", "latent": ["5", 0]}},`, 1), "6", "a", "3", "b")
}

func TestSplitPromptUnderBackpressureKeepsItsPlace(t *testing.T) {
	simulate(t, func(t *testing.T) {
		f := startCountingFarm(t)
		f.submitInOrder(t, classPrompt(t, "SaveCount", `"value": "first"`),
			assign(t, seeded(1), "6", "a", "3", "b"), assign(t, seeded(2), "6", "a", "3", "b"), // one holds b, and one waits for it
			splitCount(t), classPrompt(t, "SaveCount", `"value": "last"`), classPrompt(t, "SaveModelState", `"value": "other pack"`))
		f.awaitHistory(t, f.Pool, 2)
		close(f.release)
		f.awaitHistory(t, f.Pool, 6)
		f.requireOrder(t, `"first""split""last"`)
	})
}

func TestRunningSplitPromptHoldsOnlyItsPack(t *testing.T) {
	simulate(t, func(t *testing.T) {
		f := startCountingFarm(t)
		f.submitInOrder(t, classPrompt(t, "SaveCount", `"value": "first"`), splitCount(t),
			classPrompt(t, "SaveCount", `"value": "last"`), classPrompt(t, "SaveModelState", `"value": "other pack"`))
		f.awaitHistory(t, f.Pool, 2)
		if _, err := f.ReserveOn(classPrompt(t, "SaveCount", ""), "a"); !errors.Is(err, comfy.ErrBusy) {
			t.Fatalf("reserving the home for the same pack: %v", err)
		}
		close(f.release)
		f.awaitHistory(t, f.Pool, 4)
		f.requireOrder(t, `"first""split""last"`)
	})
}

func TestPromptThatCannotStartHoldsItsPack(t *testing.T) {
	simulate(t, func(t *testing.T) {
		f := startCountingFarm(t)
		f.submitInOrder(t, classPrompt(t, "SaveCount", `"value": "first"`))
		f.scripted[1].Kill()
		time.Sleep(time.Second)
		ids := f.submitInOrder(t, splitCount(t), classPrompt(t, "SaveCount", `"value": "last"`))
		f.requireOrder(t, `"first"`)
		if got := strings.Join(f.server.Blockages(), ""); !strings.Contains(got, "the earlier prompt "+ids[0]+" uses the state of pack too") {
			t.Errorf("the blockages are %q", got)
		}
		f.call(http.MethodPost, "/queue", `{"delete": ["`+ids[0]+`"]}`)
		time.Sleep(time.Second)
		f.requireOrder(t, `"first""last"`)
	})
}
