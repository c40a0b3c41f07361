// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

func uploaded(t *testing.T, p *Pool, f file, overwrite bool, content string) file {
	t.Helper()
	got, err := p.Upload(testContext(t), &comfy.Upload{FileRef: f, Overwrite: overwrite, Content: strings.NewReader(content), Size: int64(len(content))})
	if err != nil {
		t.Fatal(err)
	}
	return got
}

const withImage = `{
 "1": {"class_type": "LoadImage", "inputs": {"image": "cat.png"}},
 "2": {"class_type": "LoadImage", "inputs": {"image": "sub/dog.png [input]"}},
 "9": {"class_type": "SaveImage", "inputs": {"images": ["1", 0], "filename_prefix": "c", "more": ["2", 0]}}
}`

func TestInputFiles(t *testing.T) {
	w := scripted(t, comfyworker.Config{})
	w.Put("input", "", "cat.png", []byte("another cat"))
	p := started(t, Config{}, w)
	cat := uploaded(t, p, file{Type: "input", Name: "cat.png"}, false, "cat")
	uploaded(t, p, file{Type: "input", Subfolder: "sub", Name: "dog.png"}, false, "dog")
	if !p.HasFile(cat) || p.HasFile(file{Type: "input", Name: "cow.png"}) || !p.HasFile(file{Type: "input", Name: "example.png"}) {
		t.Error("HasFile is wrong")
	}
	for seed := range 2 { // the second time nothing is given again
		if _, _, err := ran(t, p, prompted(t, "p", strings.ReplaceAll(withImage, `"c"`, fmt.Sprintf("%q", "c"+strings.Repeat("x", seed))))); err != nil {
			t.Fatal(err)
		}
	}
	if n := w.Uploads(); n != 2 {
		t.Errorf("%d uploads to the worker, want 2", n)
	}
	sent := string(w.Prompts()[0])
	if !strings.Contains(sent, `/cat.png"`) || !strings.Contains(sent, `"sub/dog.png [input]"`) {
		t.Errorf("the worker has a cat of its own; it was sent %s", sent)
	}
	if status, body := viewed(t, p, comfy.View{File: cat}); status != 200 || body != "cat" {
		t.Errorf("cat: %d %q", status, body)
	}
	status, body := viewed(t, p, comfy.View{File: cat, Query: url.Values{"preview": {"webp;90"}}})
	if status != 200 || body != "RIFF0000WEBPcat" {
		t.Errorf("preview by a worker: %d %q", status, body)
	}
	// A worker that lost its files gets them again.
	w.Forget()
	if _, _, err := ran(t, p, prompted(t, "p", strings.ReplaceAll(withImage, `"c"`, `"new"`))); err != nil {
		t.Error(err)
	}
}

func TestUpload(t *testing.T) {
	p := started(t, Config{}, scripted(t, comfyworker.Config{}))
	f := file{Type: "input", Name: "a.png"}
	var got []string
	for _, u := range []struct {
		content   string
		overwrite bool
	}{{"one", false}, {"one", false}, {"two", false}, {"two", false}, {"three", false}, {"four", true}, {"two", false}} {
		got = append(got, uploaded(t, p, f, u.overwrite, u.content).Name)
	}
	if d := cmp.Diff([]string{"a.png", "a.png", "a (1).png", "a (1).png", "a (2).png", "a.png", "a (1).png"}, got); d != "" {
		t.Error(d)
	}
	mask, err := p.Upload(t.Context(), &comfy.Upload{FileRef: file{Type: "input", Name: "m.png"}, Original: &f, Content: strings.NewReader("alpha"), Size: 5})
	if err != nil {
		t.Fatal(err)
	}
	if _, body := viewed(t, p, comfy.View{File: mask}); body != "four+mask" {
		t.Errorf("mask on its picture: %q", body)
	}
	if _, err := p.Upload(t.Context(), &comfy.Upload{FileRef: file{Type: "input", Name: "n.png"}, Original: &file{Type: "input", Name: "none.png"}, Content: strings.NewReader("alpha")}); err != nil {
		t.Errorf("mask on nothing: %v", err)
	}
}

func TestBadNames(t *testing.T) {
	p := started(t, Config{}, scripted(t, comfyworker.Config{}))
	for _, f := range []file{
		{Type: "input", Name: "../x"}, {Type: "input", Name: ".."}, {Type: "input", Name: ""}, {Type: "input", Subfolder: "../..", Name: "x"},
		{Type: "input", Subfolder: "/etc", Name: "passwd"}, {Type: "input", Subfolder: "a//b", Name: "x"}, {Type: "other", Name: "x"}, {Type: "", Name: "x"},
		{Type: "input", Name: "a\x00b"}, {Type: "input", Name: `a\b`}, {Type: "input", Subfolder: "c:", Name: "x"}, {Type: "input", Name: strings.Repeat("x", 1026)},
		{Type: "input", Subfolder: `..\..`, Name: "x"},
	} {
		if _, err := p.Upload(t.Context(), &comfy.Upload{FileRef: f, Content: strings.NewReader("x")}); !errors.Is(err, comfy.ErrBadFile) {
			t.Errorf("upload %+v: %v", f, err)
		}
		if _, err := p.View(t.Context(), comfy.View{File: f}); !errors.Is(err, comfy.ErrBadFile) {
			t.Errorf("view %+v: %v", f, err)
		}
	}
}

func TestGetIsAUnion(t *testing.T) {
	other := usual()
	other["UNETLoader.unet_name"] = []string{"wan.safetensors", "flux.safetensors"}
	a, b := scripted(t, comfyworker.Config{}), scripted(t, comfyworker.Config{Files: other})
	p := started(t, Config{}, a, b)
	for path, want := range map[string]string{
		"/api/models/diffusion_models": `["flux.safetensors","wan.safetensors"]`, "/api/models": `["checkpoints","diffusion_models","vae"]`, "/api/models/none": "", "/api/embeddings": "[]",
	} {
		resp, err := p.Get(t.Context(), path, nil)
		if err != nil {
			t.Fatal(err)
		}
		body, err := io.ReadAll(resp.Body)
		if err != nil {
			t.Fatal(err)
		}
		resp.Body.Close()
		if want == "" && resp.StatusCode != http.StatusNotFound || want != "" && string(bytes.TrimSpace(body)) != want {
			t.Errorf("%s: %d %s", path, resp.StatusCode, body)
		}
	}
	if err := p.Free(t.Context(), []byte(`{"unload_models":true}`)); err != nil || a.Freed() != 1 || b.Freed() != 1 {
		t.Errorf("free: %v, %d and %d calls", err, a.Freed(), b.Freed())
	}
	s := p.Stats()
	if len(s.Devices) != 2 || s.Devices[1].Name != "b: cuda:0 scripted" || s.System.RAMTotal != 128<<30 || s.System.ComfyUIVersion != "0.50.0" {
		t.Errorf("%+v", s)
	}
}

func TestParseURL(t *testing.T) {
	for text, want := range map[string]string{
		"http://10.0.0.7:8188": "http://10.0.0.7:8188", "http://GPU1:8188/": "http://gpu1:8188", " https://a.b/comfy/ ": "https://a.b/comfy", "http://[::1]:8188": "http://[::1]:8188",
		"": "", "10.0.0.7:8188": "", "ftp://x": "", "http://": "", "http://u:p@x": "", "http://x?y": "", "http://x#y": "", "http://x:0": "", "http://x:99999": "", "http://x\x00": "",
		"http://" + strings.Repeat("x", 3000): "",
	} {
		got, err := ParseURL(text)
		if got != want || (err == nil) != (want != "") {
			t.Errorf("%.60q: %q %v, want %q", text, got, err, want)
		}
	}
}
