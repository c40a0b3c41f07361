// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// echoing starts a worker whose images are the bytes that node 1 has loaded. own is its file ref.png, if not empty.
func echoing(t *testing.T, own string, hook nodeHook) *comfyworker.Worker {
	t.Helper()
	w := scripted(t, comfyworker.Config{CanTransfer: true, Node: hook, Render: func(_ map[string]comfyworker.Node, loaded map[string][]byte) []byte {
		return loaded["1"]
	}})
	if own != "" {
		w.Put("input", "", "ref.png", []byte(own))
	}
	return w
}

// farm is a server with a paused queue on a pool.
type farm struct {
	splitServer
	t       *testing.T
	pool    *Pool
	files   string // the pool's folder
	blobs   string
	records *recordMap
}

func pausedFarm(t *testing.T, workers ...*comfyworker.Worker) *farm {
	f := &farm{t: t, files: t.TempDir(), blobs: t.TempDir(), records: &recordMap{all: map[string][]byte{}}}
	f.start(workers...)
	f.operate("/v1/queue/pause", "", http.StatusOK)
	return f
}

// start replaces the server and the pool, as a restart of the coordinator does.
func (f *farm) start(workers ...*comfyworker.Worker) {
	if f.stop != nil {
		f.stop()
	}
	f.pool = started(f.t, Config{Dir: f.files, Poll: noPolling}, workers...)
	f.splitServer = startSplitServer(f.t, f.pool, f.blobs, f.records)
}

func (f *farm) operate(path, body string, status int) string {
	f.t.Helper()
	w, ctx := httptest.NewRecorder(), comfy.WithCaller(f.t.Context(), "operator", true)
	f.server.FarmHandler().ServeHTTP(w, httptest.NewRequestWithContext(ctx, http.MethodPost, path, strings.NewReader(body)))
	if w.Code != status {
		f.t.Fatalf("%s: status %d, want %d: %s", path, w.Code, status, w.Body)
	}
	return w.Body.String()
}

func (f *farm) accept(pr *comfy.Prompt) {
	f.t.Helper()
	if status, body := f.submit(pr); status != http.StatusOK {
		f.t.Fatalf("status %d: %s", status, body)
	}
}

// requireImages resumes the queue, and compares the sorted images of all prompts.
func (f *farm) requireImages(want ...string) {
	f.t.Helper()
	f.operate("/v1/queue/resume", "", http.StatusOK)
	history, text := f.awaitHistory(f.t, f.pool, len(want))
	var got []string
	for _, entry := range history {
		var output struct {
			Images []struct{ Filename, Subfolder, Type string }
		}
		if json.Unmarshal(entry.Outputs["9"], &output) != nil || len(output.Images) != 1 {
			f.t.Fatalf("a prompt has no image: %s", text)
		}
		image := output.Images[0]
		_, content := f.call(http.MethodGet, fmt.Sprintf("/view?filename=%s&subfolder=%s&type=%s", image.Filename, image.Subfolder, image.Type), "")
		got = append(got, content)
	}
	if slices.Sort(got); !slices.Equal(got, want) || strings.Contains(text, relocatedFolder) || strings.Contains(text, dotSeparator) {
		f.t.Errorf("the images are %q, want %q; history: %s", got, want, text)
	}
}

func varying(pr *comfy.Prompt, node, input, values string) string {
	return fmt.Sprintf(`{"prompt":%s,"vary":[{"node":%q,"input":%q,"values":[%s]}]}`, pr.Graph, node, input, values)
}

func TestDifferingOwnFilesAreRefused(t *testing.T) {
	a, b := echoing(t, "red", nil), echoing(t, "tan", nil)
	a.Put("input", "", "ok.png", []byte("ok"))
	f, pr := pausedFarm(t, a, b), loading(t, "p", "ref.png")
	const want = "input/ref.png (input image of node 1) differs between a and b"
	if status, body := f.submit(pr); status != http.StatusBadRequest || !strings.Contains(body, want) {
		t.Errorf("status %d: %s", status, body)
	}
	if body := f.operate("/v1/batches", varying(pr, "1", "image", `"ok.png","ref.png"`), http.StatusBadRequest); !strings.Contains(body, want) {
		t.Errorf("the batch's error is %s", body)
	}
	if got := f.pool.State()[1].Differences; !slices.Equal(got, []string{"input/ref.png has other content than on a"}) {
		t.Errorf("the differences of b are %q", got)
	}
	f.accept(assign(t, string(pr.Graph), "1", "b"))
	b.Put("input", "", "ref.png", []byte("red"))
	f.accept(pr)
	if got := f.pool.State()[1].Differences; got != nil {
		t.Errorf("the differences of equal workers are %q", got)
	}
	f.requireImages("red", "tan")
}

func TestOwnFileKeepsItsAcceptedContent(t *testing.T) {
	a, late := echoing(t, "old", nil), echoing(t, "odd", nil)
	f := pausedFarm(t, a)
	f.accept(loading(t, "p", "ref.png"))
	f.accept(loading(t, "q", "ref.png"))
	a.Put("input", "", "ref.png", []byte("new"))
	f.accept(loading(t, "r", "ref.png"))
	f.start(a, late)
	f.requireImages("new", "old", "old")
	if _, content := viewed(t, started(t, Config{}, late), comfy.View{File: parseAnnotated("ref.png")}); content != "odd" || len(late.Prompts()) == 0 {
		t.Errorf("the late worker ran %d prompts, and its file is %q", len(late.Prompts()), content)
	}
}

func TestEqualOwnFilesAreNotSent(t *testing.T) {
	a, b := echoing(t, "red", nil), echoing(t, "red", nil)
	f := pausedFarm(t, a, b)
	f.operate("/v1/batches", varying(loading(t, "p", "ref.png"), "9", "filename_prefix", `"p","q"`), http.StatusCreated)
	if f.requireImages("red", "red"); a.Uploads()+b.Uploads() > 0 {
		t.Errorf("%d and %d uploads", a.Uploads(), b.Uploads())
	}
}

func TestLargeOwnFilesAreComparedAtTheStart(t *testing.T) {
	a, b := scripted(t, comfyworker.Config{}), scripted(t, comfyworker.Config{})
	content := make([]byte, maxDigestBytes+2)
	content[0] = 1
	a.Put("input", "", "ref.png", content[1:])
	b.Put("input", "", "ref.png", content[:maxDigestBytes+1])
	p, pr := started(t, Config{}, a, b), loading(t, "p", "ref.png")
	if bindings, err := p.BindWorkerFiles(t.Context(), pr); err != nil || len(bindings) > 0 {
		t.Fatalf("bound %v: %v", bindings, err)
	}
	if _, _, err := ran(t, p, pr); failureType(err) != "InputAmbiguous" || len(a.Prompts())+len(b.Prompts()) > 0 {
		t.Errorf("the prompt ended with %v", err)
	}
}

func TestBatchBindsEveryValue(t *testing.T) {
	a, b := echoing(t, "own", nil), echoing(t, "own", nil)
	f, dog := pausedFarm(t, a, b), file{Type: kindInput, Name: "dog.png"}
	uploaded(t, f.pool, catFile, false, "cat")
	uploaded(t, f.pool, dog, false, "dog")
	pr := loading(t, "p", "cat.png")
	f.operate("/v1/batches", varying(pr, "1", "image", `"cat.png","dog.png","ref.png"`), http.StatusCreated)
	f.operate("/v1/batches", varying(pr, "9", "filename_prefix", `"q","r"`), http.StatusCreated)
	uploaded(t, f.pool, catFile, true, "new")
	uploaded(t, f.pool, dog, true, "new")
	a.Put("input", "", "ref.png", []byte("new"))
	b.Put("input", "", "ref.png", []byte("new"))
	f.start(a, b)
	f.requireImages("cat", "cat", "cat", "dog", "own")
}

func TestSplitPromptSendsBoundContentToItsPart(t *testing.T) {
	a, b := echoing(t, "", nil), echoing(t, "", nil)
	f := pausedFarm(t, a, b)
	uploaded(t, f.pool, catFile, false, "old")
	f.accept(assign(t, `{"1": {"class_type": "LoadImage", "inputs": {"image": "cat.png"}},
"9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "p"}},
"10": {"class_type": "PreviewImage", "inputs": {"images": ["1", 0]}}}`, "1", "a", "9", "a", "10", "b"))
	uploaded(t, f.pool, catFile, true, "new")
	if f.requireImages("old"); len(b.Prompts()) != 1 || bytes.Contains(b.Prompts()[0], []byte("cat.png")) || a.Uploads() != 1 || b.Uploads() != 1 {
		t.Errorf("a got %d uploads, and b %d with %s; want the input and the value", a.Uploads(), b.Uploads(), b.Prompts())
	}
}

func TestAdoptedRunChecksItsInputs(t *testing.T) {
	for _, c := range []struct{ isRelocated, isOverwritten bool }{{false, false}, {false, true}, {true, false}, {true, true}} {
		proceed := make(chan struct{})
		w := echoing(t, "", func(ctx context.Context, _ comfyworker.Node, _ int) error {
			select {
			case <-proceed:
			case <-ctx.Done():
			}
			return nil
		})
		if c.isRelocated {
			w.Put("input", "", "cat.png", []byte("own"))
		}
		dir := t.TempDir()
		earlier := started(t, Config{Dir: dir}, w)
		uploaded(t, earlier, catFile, false, "cat")
		ctx, stop := context.WithCancel(t.Context())
		first := &testJournal{prompt: boundCopy(t, earlier, "p")}
		first.on = func(comfy.Message) { stop() }
		l, err := earlier.Reserve(first.prompt)
		if err == nil {
			err = l.Run(ctx, first)
		}
		if stop(); !errors.Is(err, context.Canceled) {
			t.Fatal(err)
		}
		if g, _ := parseGraph(w.Prompts()[0]); c.isOverwritten {
			sent := parseAnnotated(g.nodes["1"].inputs.Text("image"))
			w.Put(sent.Type, sent.Subfolder, sent.Name, []byte("odd"))
		}
		close(proceed)

		next, adopted := &testJournal{prompt: first.prompt}, started(t, Config{Dir: dir}, w).Adopt("a", first.state)
		err = adopted.Run(t.Context(), next)
		adopted.Release()
		if errors.Is(err, comfy.ErrWorkerLost) != c.isOverwritten || (next.last("executed") == nil) != c.isOverwritten {
			t.Errorf("%+v: %v after %v", c, err, next.kinds())
		}
	}
}

func TestNamesWithTwoDots(t *testing.T) {
	w := echoing(t, "", nil)
	f := pausedFarm(t, w)
	uploaded(t, f.pool, file{Type: kindInput, Name: "cat..png"}, false, "cat")
	for _, prefix := range []string{"a..b", "c..d/wait..."} {
		f.accept(loading(t, prefix, "cat..png"))
	}
	if f.requireImages("cat", "cat"); w.Uploads() != 1 || !f.pool.HasFile(file{Type: kindOutput, Subfolder: "c..d", Name: "wait__._00001_.png"}) {
		t.Errorf("want 1 upload and the result c..d/wait__._00001_.png; got %d uploads", w.Uploads())
	}
}

func TestUploadsInObjectsAndFolderMenus(t *testing.T) {
	w := scripted(t, comfyworker.Config{Classes: map[string]json.RawMessage{"Scene": json.RawMessage(
		`{"input": {"required": {"image": ["LOAD_3D", {}]}, "optional": {"folder": [["3d"], {}]}}, "output": ["IMAGE"]}`)}})
	w.Put("temp", "threed", "mask.png", []byte("own"))
	f := pausedFarm(t, w)
	uploaded(t, f.pool, file{Type: kindTemp, Subfolder: "threed", Name: "mask.png"}, false, "mask")
	pr := prompted(t, "p", `{"1": {"class_type": "Scene", "inputs": {"folder": "frames", "image": {"mask": "threed/mask.png [temp]", "zoom": 2}}},
"9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "p"}}}`)
	if status, body := f.submit(pr); status != http.StatusBadRequest || !strings.Contains(body, "value_not_in_list") {
		t.Errorf("a missing folder: status %d: %s", status, body)
	}
	uploaded(t, f.pool, file{Type: kindInput, Subfolder: "frames", Name: "0.png"}, false, "first")
	f.accept(pr)
	f.operate("/v1/queue/resume", "", http.StatusOK)
	f.awaitHistory(t, f.pool, 1)
	g, _ := parseGraph(w.Prompts()[0])
	resp := f.pool.liveWorkers()[0].tryView(t.Context(), parseAnnotated(g.nodes["1"].boundText(comfy.Binding{Input: "image", Member: "mask"})), comfy.View{})
	defer closeBody(resp)
	if resp == nil || resp.ContentLength != int64(len("mask")) || lastInput(t, f.pool, w, "folder", "/0.png") != "first" || !bytes.Contains(w.Prompts()[0], []byte(`"zoom":2`)) {
		t.Errorf("the worker got %s", w.Prompts()[0])
	}
}
