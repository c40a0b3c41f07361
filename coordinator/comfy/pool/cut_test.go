// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

type nodeHook = func(ctx context.Context, n comfyworker.Node, step int) error

// noPolling is a Config.Poll for tests that expect every frame. After a poll, a prompt may end from the
// worker's history before its frames have arrived.
const noPolling = time.Hour

// transferring starts a worker with the node pack's transfer classes.
func transferring(t *testing.T, hook nodeHook) *comfyworker.Worker {
	t.Helper()
	return scripted(t, comfyworker.Config{CanTransfer: true, Node: hook})
}

// assign returns a prompt whose nodes are assigned by pairs of node and worker.
func assign(t *testing.T, text string, pairs ...string) *comfy.Prompt {
	t.Helper()
	g, _ := parseGraph([]byte(text))
	for pair := range slices.Chunk(pairs, 2) {
		n := g.nodes[pair[0]]
		meta := objectOf(field("title", quote("Node @"+pair[1])))
		if name, ok := strings.CutPrefix(pair[1], "field:"); ok {
			meta = objectOf(field("distorch_worker", quote(name)))
		}
		n.original = n.original.With("_meta", meta.JSON())
		g.nodes[pair[0]] = n
	}
	pr := prompted(t, "split", string(g.encode()))
	pr.Assigned = comfy.AssignedWorkers(pr.Graph)
	return pr
}

func imageOf(t *testing.T, p *Pool, h *heard) string {
	t.Helper()
	_, content := viewed(t, p, comfy.View{File: h.image()})
	if content == "" {
		t.Fatalf("no image after %v", h.kinds())
	}
	return content
}

// wholeImage returns the image of basic on one worker.
func wholeImage(t *testing.T) string {
	t.Helper()
	p := started(t, Config{}, scripted(t, comfyworker.Config{}))
	h, _, err := ran(t, p, prompted(t, "whole", basic))
	if err != nil {
		t.Fatal(err)
	}
	return imageOf(t, p, h)
}

func requireIdle(t *testing.T, p *Pool) {
	t.Helper()
	p.mu.Lock()
	waiting := len(p.cuts.waiting)
	p.mu.Unlock()
	if waiting > 0 || slices.ContainsFunc(p.State(), func(w WorkerState) bool { return w.Busy }) {
		t.Errorf("%d parts still wait, or a worker is still held: %+v", waiting, p.State())
	}
}

func runAsync(t *testing.T, p *Pool, pr *comfy.Prompt) (comfy.Lease, *heard, <-chan error) {
	t.Helper()
	l, err := p.Reserve(pr)
	if err != nil {
		t.Fatal(err)
	}
	h, done := &heard{}, make(chan error, 1)
	go func() {
		err := runOf(t, l, h)
		l.Release()
		done <- err
	}()
	return l, h, done
}

func TestSplitPromptLooksLikeOne(t *testing.T) {
	dir := t.TempDir()
	p := started(t, Config{Dir: dir, Poll: noPolling}, transferring(t, nil), transferring(t, nil))
	pr := assign(t, basic, "6", "a", "3", "b", "11", "a")
	h, _, err := ran(t, p, pr)
	if err != nil {
		t.Fatal(err)
	}
	if imageOf(t, p, h) != wholeImage(t) {
		t.Error("the image differs from that of one worker")
	}
	want := "execution_start,execution_cached,executing 5,executing 6,executing 8,executing 4,executing 3,progress 3,progress 3,progress 3," +
		"executing 10,executing 11,executing 9,executed 9,execution_success"
	if got := strings.Join(h.kinds(), ","); got != want {
		t.Errorf("got  %s\nwant %s", got, want)
	}
	for _, m := range h.messages {
		if data, _ := asObject(m.Data); strings.Contains(string(m.Data), "distorch") || data.Text("prompt_id") != pr.ID {
			t.Errorf("the client sees a part: %s", m.Data)
		}
	}
	raw, _ := h.last("progress_state").Get("nodes")
	if states, _ := asObject(raw); len(states.Members()) != 8 {
		t.Errorf("the last progress_state has %v", states.Names())
	}
	if info, _ := p.ObjectInfo(); info[sendClass] != nil || info[receiveClass] != nil {
		t.Error("clients see the transfer classes")
	}
	if p.HasFile(file{Type: kindTemp, Subfolder: "distorch", Name: "x"}) || len(p.origins) != 1 {
		t.Errorf("values were stored as results: %v", p.origins)
	}
	entries, _ := os.ReadDir(dir)
	if slices.ContainsFunc(entries, func(e os.DirEntry) bool { return strings.HasPrefix(e.Name(), "value-") }) {
		t.Error("values remain on the coordinator")
	}
	requireIdle(t, p)

	h, _, err = ran(t, p, pr)
	raw, _ = h.last("execution_cached").Get("nodes")
	if cached, _ := asList(raw); err != nil || len(cached) != 8 || slices.Contains(h.kinds(), "executing 3") {
		t.Errorf("the second run is not cached: %v, %s, %v", err, raw, h.kinds())
	}
}

func TestFilesForceASplit(t *testing.T) {
	withoutFile := func(input string, canTransfer bool) *comfyworker.Worker {
		files := usual()
		files[input] = nil
		return scripted(t, comfyworker.Config{Files: files, CanTransfer: canTransfer})
	}
	a := withoutFile("UNETLoader.unet_name", true)
	p := started(t, Config{}, a, withoutFile("CLIPLoader.clip_name", true))
	h, _, err := ran(t, p, prompted(t, "forced", basic))
	if err != nil || imageOf(t, p, h) != wholeImage(t) {
		t.Errorf("the image differs from that of one worker: %v", err)
	}
	p = started(t, Config{}, a, withoutFile("CLIPLoader.clip_name", false))
	if err := p.Check(prompted(t, "forced", basic)); err == nil || !strings.Contains(err.Error(), "worker b cannot exchange values") {
		t.Errorf("without the node pack: %v", err)
	}
}

func TestBadAssignmentsAreRefused(t *testing.T) {
	files := usual()
	files["VAELoader.vae_name"] = nil
	plain := scripted(t, comfyworker.Config{})
	p := started(t, Config{}, transferring(t, nil), scripted(t, comfyworker.Config{CanTransfer: true, Files: files}), plain)
	for want, pairs := range map[string][]string{
		`the MODEL link from node 4 (UNETLoader) to input "model" of node 3 (KSampler)`: {"4", "a", "3", "b"},
		`worker "d", which is not registered (the workers are: a, b, c)`:                {"3", "field:d"},
		"worker b, which lacks VAELoader.vae_name=vae.safetensors":                      {"10", "b"},
		"worker c cannot exchange values":                                               {"6", "c", "3", "a"},
	} {
		err := p.Check(assign(t, basic, pairs...))
		if _, ok := errors.AsType[*comfy.NoWorkerError](err); !ok || !strings.Contains(err.Error(), want) {
			t.Errorf("%v: got %v, want %s", pairs, err, want)
		}
	}
	if err := p.Check(assign(t, basic, "3", "artist")); err != nil {
		t.Errorf("a title that ends in @artist: %v", err)
	}
	pr := assign(t, basic, "6", "c", "3", "c", "11", "c")
	if _, worker, err := ran(t, p, pr); err != nil || worker != "c" || len(plain.Prompts()) != 1 {
		t.Errorf("a prompt for one worker without the node pack ran on %s: %v", worker, err)
	}
}

// twoBranches has two images that nothing connects.
const twoBranches = `{
 "1": {"class_type": "EmptyImage", "inputs": {"color": 1}}, "2": {"class_type": "SaveImage", "inputs": {"images": ["1", 0]}},
 "3": {"class_type": "EmptyImage", "inputs": {"color": 2}}, "4": {"class_type": "SaveImage", "inputs": {"images": ["3", 0]}}}`

func TestPartsRunTogetherAndStopTogether(t *testing.T) {
	for _, end := range []string{"execution_interrupted", "execution_error"} {
		var running atomic.Int32
		fail := make(chan error)
		hook := func(ctx context.Context, _ comfyworker.Node, _ int) error {
			running.Add(1)
			select {
			case err := <-fail:
				return err
			case <-ctx.Done():
				return nil
			}
		}
		p := started(t, Config{}, transferring(t, hook), transferring(t, hook))
		l, h, done := runAsync(t, p, assign(t, twoBranches, "1", "a", "3", "b"))
		eventually(t, p, "both parts run, and the client knows it", func() bool {
			return running.Load() == 2 && slices.Contains(h.kinds(), "executing 1") && slices.Contains(h.kinds(), "executing 3")
		})
		if end == "execution_error" {
			fail <- errors.New("broken")
		} else {
			l.Interrupt()
		}
		err, kinds := <-done, h.kinds()
		if _, isFailure := errors.AsType[*comfy.PromptError](err); isFailure != (end == "execution_error") || err == nil {
			t.Errorf("%s: Run returned %v", end, err)
		}
		if all := strings.Join(kinds, ","); strings.Count(all, "execution_") != 3 || !strings.HasPrefix(kinds[len(kinds)-1], end) {
			t.Errorf("%s: the client got %s", end, all)
		}
		requireIdle(t, p)
	}
}

// dying starts workers, of which the first count that run a sampler are killed.
func dying(t *testing.T, workers int, count int32) []*comfyworker.Worker {
	t.Helper()
	var mu sync.Mutex
	var killed atomic.Int32
	all := make([]*comfyworker.Worker, workers)
	mu.Lock()
	defer mu.Unlock()
	for i := range all {
		all[i] = transferring(t, func(ctx context.Context, n comfyworker.Node, _ int) error {
			if n.Class == "KSampler" && killed.Add(1) <= count {
				mu.Lock()
				go all[i].Kill()
				mu.Unlock()
				<-ctx.Done()
			}
			return nil
		})
	}
	return all
}

func TestLostWorkerCostsOnlyItsPart(t *testing.T) {
	workers := dying(t, 3, 1)
	p := started(t, Config{}, workers...)
	h, _, err := ran(t, p, assign(t, basic, "6", "a"))
	if err != nil || imageOf(t, p, h) != wholeImage(t) {
		t.Errorf("the image differs from that of one worker: %v", err)
	}
	for i, w := range workers {
		if len(w.Prompts()) != 1 {
			t.Errorf("worker %d got %d parts, want 1", i, len(w.Prompts()))
		}
	}
}

func TestPartThatKillsEveryWorkerFails(t *testing.T) {
	p := started(t, Config{}, dying(t, 5, 5)...)
	_, _, err := ran(t, p, assign(t, basic, "6", "a"))
	if failed, ok := errors.AsType[*comfy.PromptError](err); !ok || failed.Type != "WorkerLost" {
		t.Errorf("got %v", err)
	}
	requireIdle(t, p)
}

func TestAssignedPartIsNotMoved(t *testing.T) { simulate(t, testAssignedPartIsNotMoved) }

func testAssignedPartIsNotMoved(t *testing.T) {
	workers := dying(t, 2, 1)
	p := started(t, Config{Grace: 10 * time.Millisecond}, workers...)
	_, _, err := ran(t, p, assign(t, basic, "6", "a", "3", "b"))
	if !errors.Is(err, comfy.ErrWorkerLost) || len(workers[0].Prompts()) != 1 {
		t.Errorf("got %v, and worker a got %d parts", err, len(workers[0].Prompts()))
	}
	requireIdle(t, p)
}

// guided has a node between the text encoder and the sampler.
func guided() string {
	text := strings.ReplaceAll(basic, `["6", 0]`, `["7", 0]`)
	return strings.Replace(text, "{", `{"7": {"class_type": "FluxGuidance", "inputs": {"conditioning": ["6", 0], "guidance": 3.5}},`, 1)
}

func TestLiveObjectMovesTheSplit(t *testing.T) {
	var refusals atomic.Int32
	hook := func(_ context.Context, n comfyworker.Node, _ int) error {
		if from, _, _ := parseLink(n.Inputs["value"]); from == "7" {
			refusals.Add(1)
			return comfyworker.ErrLiveObject
		}
		return nil
	}
	p := started(t, Config{}, transferring(t, hook), transferring(t, hook))
	for range 2 {
		h, _, err := ran(t, p, assign(t, guided(), "6", "a", "3", "b"))
		if err != nil || refusals.Load() != 1 || h.last("execution_error") != nil {
			t.Fatalf("got %v after %d refusals: %v", err, refusals.Load(), h.kinds())
		}
	}
	_, _, err := ran(t, p, assign(t, guided(), "7", "a", "3", "b"))
	failed, _ := errors.AsType[*comfy.PromptError](err)
	if failed == nil || failed.Node != "3" || !strings.Contains(failed.Message, "the CONDITIONING link from node 7") || !strings.Contains(failed.Message, "scripted.Model") {
		t.Errorf("got %v", err)
	}
	requireIdle(t, p)
}

func TestTransferErrorsNameTheClientsNode(t *testing.T) {
	full := func(_ context.Context, n comfyworker.Node, _ int) error {
		if n.Class == receiveClass {
			return errors.New("cannot read")
		}
		return nil
	}
	p := started(t, Config{}, transferring(t, nil), transferring(t, full))
	h, _, err := ran(t, p, assign(t, basic, "6", "a", "3", "b"))
	frame := h.last("execution_error")
	executed, _ := frame.Get("executed")
	if err == nil || frame.Text("node_id") != "3" || frame.Text("node_type") != "KSampler" || strings.Contains(string(frame.JSON()), "distorch") || !strings.Contains(string(executed), `"6"`) {
		t.Errorf("got %v and %s", err, frame.JSON())
	}
	p = started(t, Config{Storage: 16}, transferring(t, nil), transferring(t, nil))
	_, _, err = ran(t, p, assign(t, basic, "6", "a", "3", "b"))
	if failed, _ := errors.AsType[*comfy.PromptError](err); failed == nil || failed.NodeType != "CLIPTextEncode" || !strings.Contains(failed.Message, "comfy.storage") {
		t.Errorf("with too little storage: %v", err)
	}
}

func TestWaitingPartGoesAheadOfTheQueue(t *testing.T) {
	p := started(t, Config{}, transferring(t, nil), transferring(t, nil))
	other, err := p.ReserveOn(prompted(t, "other", basic), "b")
	if err != nil {
		t.Fatal(err)
	}
	pr := assign(t, basic, "6", "a", "3", "b")
	_, _, done := runAsync(t, p, pr)
	eventually(t, p, "the waiting prompt holds no worker", func() bool { return !p.State()[0].Busy })
	if _, err := p.Reserve(pr); !errors.Is(err, comfy.ErrBusy) {
		t.Errorf("a second prompt starts although its second part would wait too: %v", err)
	}
	other.Release()
	if p.State()[1].Prompts != 2 {
		t.Error("the freed worker was not handed to the waiting part")
	}
	if err := <-done; err != nil {
		t.Error(err)
	}
}

func TestOpposedSplitPromptsDoNotDeadlock(t *testing.T) {
	p := started(t, Config{}, transferring(t, nil), transferring(t, nil))
	var all sync.WaitGroup
	for i := range 8 {
		one, other := "ab"[i%2:][:1], "ba"[i%2:][:1]
		pr := assign(t, seeded(i), "6", one, "3", other, "11", one)
		var l comfy.Lease
		eventually(t, p, "a prompt starts", func() bool { l, _ = p.Reserve(pr); return l != nil })
		all.Go(func() {
			defer l.Release()
			if err := runOf(t, l, &heard{}); err != nil {
				t.Error(err)
			}
		})
	}
	all.Wait()
	requireIdle(t, p)
}

func TestLargeValuesAreUploadedInPieces(t *testing.T) {
	w := transferring(t, nil)
	p := started(t, Config{}, w)
	w.Put(kindTemp, "distorch", "value", []byte("0123456789"))
	held, _ := p.Reserve(prompted(t, "held", basic))
	defer held.Release()
	l, spool := held.(*lease), &valueSpool{dir: t.TempDir(), limit: 10}
	defer spool.close()
	v, err := spool.download(t.Context(), l, file{Type: kindTemp, Subfolder: "distorch", Name: "value"})
	if err != nil {
		t.Fatal(err)
	}
	names, err := v.upload(t.Context(), l, 4)
	var pieces []string
	for name := range strings.SplitSeq(names, "\n") {
		_, content := viewed(t, p, comfy.View{File: parseAnnotated(name)})
		pieces = append(pieces, content)
	}
	if got := fmt.Sprint(pieces); err != nil || got != "[0123 4567 89]" {
		t.Errorf("got %s, %v", got, err)
	}
	if names, err := new(spooledValue).upload(t.Context(), l, 4); names != "" || err != nil {
		t.Errorf("a blocked output gives %q, %v", names, err)
	}
}
