// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"hash/crc32"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/iotest"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/test/support/comfyworker"
)

var catFile = file{Type: kindInput, Name: "cat.png"}

// boundCopy returns an accepted prompt that loads cat.png. The prefix keeps its output from being cached.
func boundCopy(t *testing.T, p *Pool, prefix string) *comfy.Prompt {
	t.Helper()
	pr := prompted(t, prefix, `{"1": {"class_type": "LoadImage", "inputs": {"image": "cat.png"}},
"9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "`+prefix+`"}}}`)
	bindings, err := p.Bind(t.Context(), pr)
	if err != nil {
		t.Fatal(err)
	}
	pr.Bindings, pr.IsBound = bindings, true
	return pr
}

// lastInput returns the content on the only worker of the file that its last prompt named.
func lastInput(t *testing.T, p *Pool, w *comfyworker.Worker, input, below string) string {
	t.Helper()
	g, _ := parseGraph(w.Prompts()[len(w.Prompts())-1])
	resp, err := p.liveWorkers()[0].api.view(t.Context(), parseAnnotated(g.nodes["1"].inputs.Text(input)+below))
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	content, _ := io.ReadAll(resp.Body)
	return string(content)
}

func failureType(err error) string {
	if failed, ok := errors.AsType[*comfy.PromptError](err); ok {
		return failed.Type
	}
	return fmt.Sprint(err)
}

func TestWorkerGetsTheBoundContentOnce(t *testing.T) {
	w := scripted(t, comfyworker.Config{})
	p := started(t, Config{}, w)
	require := func(pr *comfy.Prompt, content string, uploads int) {
		t.Helper()
		if _, _, err := ran(t, p, pr); err != nil {
			t.Fatal(err)
		}
		if got := lastInput(t, p, w, "image", ""); got != content || w.Uploads() != uploads {
			t.Errorf("prompt %s loaded %q after %d uploads, want %q after %d", pr.ID, got, w.Uploads(), content, uploads)
		}
	}
	uploaded(t, p, catFile, true, "old")
	first, second, third := boundCopy(t, p, "a"), boundCopy(t, p, "b"), boundCopy(t, p, "c")
	uploaded(t, p, catFile, true, "new")
	require(first, "old", 1)
	require(boundCopy(t, p, "d"), "new", 2)
	require(second, "old", 2)
	w.Put("input", "", "cat.png", []byte("odd"))
	require(third, "old", 3)
	w.Forget()
	require(boundCopy(t, p, "e"), "new", 4)
}

func TestLostInputFailsThePrompt(t *testing.T) {
	for name, damage := range map[string]func(string) error{
		"missing": os.Remove,
		"changed": func(path string) error { return os.WriteFile(path, []byte("cot"), 0o600) },
	} {
		dir, w := t.TempDir(), scripted(t, comfyworker.Config{})
		w.Put("input", "", "cat.png", []byte("own"))
		p := started(t, Config{Dir: dir}, w)
		pr := func() *comfy.Prompt { uploaded(t, p, catFile, false, "cat"); return boundCopy(t, p, "a") }()
		if err := damage(filepath.Join(dir, "input", "cat.png")); err != nil {
			t.Fatal(err)
		}
		p = started(t, Config{Dir: dir}, w)
		if _, _, err := ran(t, p, pr); failureType(err) != "InputLost" || !strings.Contains(err.Error(), "input/cat.png") {
			t.Errorf("%s: %v", name, err)
		}
		if status, _ := viewed(t, p, comfy.View{File: catFile}); status != http.StatusNotFound {
			t.Errorf("%s: status %d", name, status)
		}
		if f := uploaded(t, p, catFile, false, "dog"); f == catFile {
			t.Errorf("%s: the name was given to other content", name)
		}
		uploaded(t, p, catFile, false, "cat")
		if _, _, err := ran(t, p, pr); err != nil {
			t.Errorf("%s: after the repair: %v", name, err)
		}
	}
}

func TestInputOverwrittenDuringThePrompt(t *testing.T) {
	var w atomic.Pointer[comfyworker.Worker]
	w.Store(scripted(t, comfyworker.Config{Node: func(context.Context, comfyworker.Node, int) error {
		w.Load().Put("input", "", "cat.png", []byte("odd"))
		return nil
	}}))
	p := started(t, Config{}, w.Load())
	uploaded(t, p, catFile, false, "cat")
	if h, _, err := ran(t, p, boundCopy(t, p, "a")); !errors.Is(err, comfy.ErrWorkerLost) || h.last("executed") != nil {
		t.Errorf("%v after %v", err, h.kinds())
	}
}

func TestFolderDeletedDuringThePrompt(t *testing.T) {
	var w atomic.Pointer[comfyworker.Worker]
	w.Store(scripted(t, comfyworker.Config{Node: func(_ context.Context, n comfyworker.Node, _ int) error {
		if n.ID == "1" {
			w.Load().Forget()
		}
		return nil
	}}))
	p := started(t, Config{}, w.Load())
	uploaded(t, p, file{Type: kindInput, Subfolder: "frames", Name: "0.png"}, false, "first")
	pr := loading(t, "p", "example.png")
	pr.Graph = bytes.Replace(pr.Graph, []byte(`"image"`), []byte(`"directory": "frames", "image"`), 1)
	if h, _, err := ran(t, p, pr); !errors.Is(err, comfy.ErrWorkerLost) || h.last("executed") != nil {
		t.Errorf("%v after %v", err, h.kinds())
	}
}

func TestUploadedFolderIsSent(t *testing.T) {
	w := scripted(t, comfyworker.Config{})
	w.Put("input", "frames", "9.png", []byte("own"))
	p := started(t, Config{}, w)
	uploaded(t, p, file{Type: kindInput, Subfolder: "frames", Name: "0.png"}, false, "first")
	if _, _, err := ran(t, p, prompted(t, "p", `{"1": {"class_type": "LoadImage", "inputs": {"image": "example.png", "directory": "frames", "text": "frames"}},
"9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "frames"}}}`)); err != nil {
		t.Fatal(err)
	}
	if lastInput(t, p, w, "directory", "/0.png") != "first" || lastInput(t, p, w, "directory", "/9.png") != "" || bytes.Count(w.Prompts()[0], []byte(`"frames"`)) != 2 {
		t.Errorf("the worker got %s", w.Prompts()[0])
	}
}

func TestDamagedBlockIsNeverServed(t *testing.T) {
	dir, content := t.TempDir(), strings.Repeat("0123456789", filestore.BlockBytes/4)
	p := started(t, Config{Dir: dir})
	uploaded(t, p, catFile, false, content)
	if err := os.WriteFile(filepath.Join(dir, "input", "cat.png"), []byte(content[:filestore.BlockBytes+5]+"x"+content[filestore.BlockBytes+6:]), 0o600); err != nil {
		t.Fatal(err)
	}
	if _, tail := viewed(t, p, comfy.View{File: catFile, Range: "bytes=-3"}); tail != "789" {
		t.Errorf("an intact range has %q", tail)
	}
	for _, asked := range []string{"", fmt.Sprintf("bytes=%d-%d", filestore.BlockBytes, filestore.BlockBytes+9)} {
		p := started(t, Config{Dir: dir})
		resp, err := p.View(t.Context(), comfy.View{File: catFile, Range: asked})
		if err != nil {
			t.Fatal(err)
		}
		got, err := io.ReadAll(resp.Body)
		if resp.Body.Close(); !errors.Is(err, filestore.ErrDamaged) || bytes.Contains(got, []byte("x")) || resp.Header.Get("Content-Length") == "" {
			t.Errorf("range %q: %d bytes, %v", asked, len(got), err)
		}
	}
}

func TestMissingResultIsNeitherReplacedNorReused(t *testing.T) {
	dir, w := t.TempDir(), scripted(t, comfyworker.Config{})
	h, _, err := ran(t, started(t, Config{Dir: dir}, w), prompted(t, "1", basic))
	if err = errors.Join(err, os.RemoveAll(filepath.Join(dir, kindOutput))); err != nil {
		t.Fatal(err)
	}
	w.Put("output", "golden", h.image().Name, []byte("another prompt's"))
	p := started(t, Config{Dir: dir}, w)
	if status, _ := viewed(t, p, comfy.View{File: h.image()}); status != http.StatusNotFound {
		t.Errorf("status %d", status)
	}
	again, _, err := ran(t, p, prompted(t, "2", basic)) // the worker's cache still names that file
	if err != nil || again.image() == h.image() || !strings.HasPrefix(imageOf(t, p, again), pngSignature) {
		t.Errorf("the cached prompt gave %v (%v)", again.image(), err)
	}
}

func TestRestoredStoreServesNoNumberedResultOfAWorker(t *testing.T) {
	w, blobs := scripted(t, comfyworker.Config{}), blobFolder(t, t.TempDir())
	if err := blobstore.PutBytes(t.Context(), blobs, blobcheck.TombstonePrefix+"output/"+blobcheck.RestoredName, nil); err != nil {
		t.Fatal(err)
	}
	p := started(t, Config{Blobs: blobs}, w)
	for name, want := range map[string]int{"later_00002_.png": http.StatusNotFound, "own.png": http.StatusOK} {
		w.Put("output", "", name, []byte("the worker's"))
		if status, _ := viewed(t, p, comfy.View{File: file{Type: kindOutput, Name: name}}); status != want {
			t.Errorf("%s: status %d, want %d", name, status, want)
		}
	}
}

// faultyViews spoils the first responses to GET /view.
type faultyViews struct {
	http.RoundTripper
	left  atomic.Int32
	spoil func(*http.Response)
}

func (f *faultyViews) RoundTrip(r *http.Request) (*http.Response, error) {
	resp, err := f.RoundTripper.RoundTrip(r)
	if err == nil && r.URL.Path == "/api/view" && f.left.Add(-1) >= 0 {
		f.spoil(resp)
	}
	return resp, err
}

func TestFailedCopies(t *testing.T) {
	status := func(code int) func(*http.Response) { return func(r *http.Response) { r.StatusCode = code } }
	truncate := func(length int64, end error) func(*http.Response) {
		return func(r *http.Response) {
			closeBody(r)
			r.ContentLength, r.Body = length, io.NopCloser(io.MultiReader(strings.NewReader(pngSignature), iotest.ErrReader(end)))
		}
	}
	whole := wholeImage(t)
	for name, c := range map[string]struct {
		spoil   func(*http.Response)
		times   int32
		storage int64
		want    string
	}{
		"refused once":           {status(502), 1, 0, "<nil>"},
		"truncated":              {truncate(int64(len(whole)), io.ErrUnexpectedEOF), 1, 0, "<nil>"},
		"truncated with no size": {truncate(-1, io.EOF), 1, 0, "<nil>"},
		"always refused":         {status(502), 99, 0, comfy.ErrWorkerLost.Error()},
		"never there":            {status(404), 99, 0, "ResultLost"},
		"too large":              {nil, 0, 5, "storage_full"},
	} {
		faults := &faultyViews{RoundTripper: newTransport(), spoil: c.spoil}
		faults.left.Store(c.times)
		p := started(t, Config{Transport: faults, Storage: c.storage}, scripted(t, comfyworker.Config{}))
		h, _, err := ran(t, p, prompted(t, "p", basic))
		if !strings.HasPrefix(failureType(err), c.want) || err == nil && imageOf(t, p, h) != whole || err != nil && h.last("execution_success") != nil {
			t.Errorf("%s: %v after %v", name, err, h.kinds())
		}
	}
}

// smallDisk is a store with space for two results.
type smallDisk struct{ blobstore.Store }

func (s smallDisk) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	results := 0
	s.List(ctx, "files/output/", func(blobstore.Info) error { results++; return nil })
	if results >= 2 && strings.HasPrefix(key, "files/output/") {
		return blobstore.ErrFull
	}
	return s.Store.Put(ctx, key, r, size)
}

func TestFullDiskEvictsDownloadedResultsFirst(t *testing.T) {
	p := started(t, Config{Blobs: smallDisk{blobFolder(t, t.TempDir())}}, scripted(t, comfyworker.Config{}))
	uploaded(t, p, catFile, false, strings.Repeat("cat", 1000))
	var results []file
	for seed := range 4 {
		h, _, err := ran(t, p, prompted(t, "p", seeded(seed)))
		if err != nil {
			t.Fatal(err)
		}
		if results = append(results, h.image()); seed > 0 {
			imageOf(t, p, h)
		}
	}
	if !p.HasFile(catFile) || !p.HasFile(results[0]) || p.HasFile(results[1]) || !p.HasFile(results[3]) {
		t.Errorf("stored: upload %t, results %t, %t and %t", p.HasFile(catFile), p.HasFile(results[0]), p.HasFile(results[1]), p.HasFile(results[3]))
	}
}

func TestSavedPromptHasTheClientsInputs(t *testing.T) {
	png := func(prompt string) string {
		chunk := []byte("tEXtprompt\x00" + prompt)
		length := binary.BigEndian.AppendUint32(nil, uint32(len(chunk)-4))
		return pngSignature + string(length) + string(binary.BigEndian.AppendUint32(chunk, crc32.ChecksumIEEE(chunk))) + "\x00\x00\x00\x01IDATpixels"
	}
	saved, want := png(`{"image": "distorch-inputs/0123456789abcdef/cat.png", "distorch_rerun": "AB2"}`), png(`{"image": "cat.png"}`)
	r, removed := restoreMetadata(strings.NewReader(saved))
	if got, _ := io.ReadAll(r); string(got) != want || int(removed) != len(saved)-len(want) {
		t.Errorf("%q, %d bytes shorter", got, removed)
	}
}
