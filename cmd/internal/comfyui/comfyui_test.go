// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfyui

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// answers are those of a ComfyUI, by method and path.
type answers map[string]func(r *http.Request) (int, string)

func serve(t *testing.T, a answers) *Client {
	t.Helper()
	s := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		f, ok := a[r.Method+" "+r.URL.Path]
		if !ok {
			w.WriteHeader(http.StatusNotFound)
			return
		}
		code, text := f(r)
		w.WriteHeader(code)
		_, _ = io.WriteString(w, text)
	}))
	t.Cleanup(s.Close)
	c, err := New(strings.TrimPrefix(s.URL, "http://"))
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func says(text string) func(*http.Request) (int, string) {
	return func(*http.Request) (int, string) { return http.StatusOK, text }
}

func TestRun(t *testing.T) {
	const id = `{"prompt_id":"p1"}`
	prompt := map[string]Node{"a": {Class: "SaveImage", Inputs: map[string]any{"images": From("b", 0)}}}
	for name, tc := range map[string]struct {
		queued  func(*http.Request) (int, string)
		history string
		want    string
	}{
		"a file":        {says(id), `{"p1":{"outputs":{"a":{"images":[{"filename":"x.png","subfolder":"s","type":"output"}]}},"status":{"status_str":"success","messages":[]}}}`, ""},
		"a node fails":  {says(id), `{"p1":{"outputs":{},"status":{"status_str":"error","messages":[["execution_start",{}],["execution_error",{"node_type":"VAEDecode","exception_message":"no memory\n"}]]}}}`, "VAEDecode: no memory"},
		"interrupted":   {says(id), `{"p1":{"outputs":{},"status":{"status_str":"error","messages":[]}}}`, "interrupted there"},
		"nothing saved": {says(id), `{"p1":{"outputs":{},"status":{"status_str":"success","messages":[]}}}`, "wrote no file"},
		"taken out":     {says(id), `{}`, "taken out of its queue"},
		"refused": {func(*http.Request) (int, string) {
			return http.StatusBadRequest, `{"error":{"message":"Prompt outputs failed validation","details":""},"node_errors":{"a":{"class_type":"VAELoader","errors":[{"message":"Value not in list","details":"vae_name: 'x'"}]}}}`
		}, "", "VAELoader: Value not in list vae_name: 'x'"},
		"another server": {says("<html>"), "", "is not a ComfyUI's"},
	} {
		c := serve(t, answers{
			"POST /api/prompt": func(r *http.Request) (int, string) {
				var sent struct{ Prompt map[string]Node }
				if err := json.NewDecoder(r.Body).Decode(&sent); err != nil || sent.Prompt["a"].Class != "SaveImage" {
					t.Errorf("%s: sent %v, %v", name, sent, err)
				}
				return tc.queued(r)
			},
			"GET /api/history/p1": says(tc.history),
			"GET /api/queue":      says(`{"queue_running":[],"queue_pending":[]}`),
		})
		files, err := c.Run(t.Context(), prompt, "images")
		if tc.want == "" && (err != nil || len(files) != 1 || files[0] != (File{"x.png", "s", "output"})) {
			t.Errorf("%s: %v, %v", name, files, err)
		}
		if tc.want != "" && !strings.Contains(fmt.Sprint(err), tc.want) {
			t.Errorf("%s: %v, want %q", name, err, tc.want)
		}
	}
}

func TestFiles(t *testing.T) {
	c := serve(t, answers{
		"GET /api/view": func(r *http.Request) (int, string) {
			q := r.URL.Query()
			return http.StatusOK, q.Get("type") + "/" + q.Get("subfolder") + "/" + q.Get("filename")
		},
		"POST /api/upload/image": func(r *http.Request) (int, string) {
			f, h, err := r.FormFile("image")
			if err != nil {
				return http.StatusBadRequest, ""
			}
			content, _ := io.ReadAll(f)
			return http.StatusOK, fmt.Sprintf(`{"name":"%s of %d"}`, h.Filename, len(content))
		},
		"GET /api/object_info/CLIPLoader": says(`{"CLIPLoader":{"input":{"required":{"clip_name":[["a.safetensors","b.safetensors"]]}}}}`),
		"GET /api/object_info/VAELoader":  says(`{"VAELoader":{"input":{"required":{"vae_name":["COMBO",{"options":["c.safetensors"]}]}}}}`),
		"GET /api/object_info/Missing":    says(`{}`),
	})
	if got, err := c.Fetch(t.Context(), File{"x y.png", "s", "output"}); err != nil || string(got) != "output/s/x y.png" {
		t.Errorf("%s, %v", got, err)
	}
	if got, err := c.Put(t.Context(), "z.latent", make([]byte, 7)); err != nil || got != "z.latent of 7" {
		t.Errorf("%s, %v", got, err)
	}
	for class, want := range map[string]string{"CLIPLoader clip_name": "[a.safetensors b.safetensors]", "VAELoader vae_name": "[c.safetensors]", "Missing x": "[]"} {
		node, input, _ := strings.Cut(class, " ")
		if got, err := c.Choices(t.Context(), node, input); err != nil || fmt.Sprint(got) != want {
			t.Errorf("%s: %v, %v", class, got, err)
		}
	}
}

func TestAddresses(t *testing.T) {
	for _, bad := range []string{"", "ftp://a", "http://", "::"} {
		if _, err := New(bad); err == nil {
			t.Errorf("%q is taken", bad)
		}
	}
	s := httptest.NewServer(http.NotFoundHandler())
	s.Close()
	c, err := New(s.URL)
	if err != nil {
		t.Fatal(err)
	}
	_, err = c.Choices(t.Context(), "VAELoader", "vae_name")
	if _, ok := errors.AsType[*UnreachableError](err); !ok || !strings.Contains(err.Error(), "start it, or correct the address") {
		t.Error(err)
	}
}

func TestPick(t *testing.T) {
	files := []string{"t5xxl_fp8_e4m3fn.safetensors", "flux/t5xxl_fp16.safetensors", `sd\clip_l.safetensors`, "ae.safetensors", "taesd", "umt5_xxl.safetensors"}
	for part, want := range map[string]string{"t5xxl": "flux/t5xxl_fp16.safetensors", "clip_l": `sd\clip_l.safetensors`, "ae": "ae.safetensors", "umt5": "umt5_xxl.safetensors", "gemma": ""} {
		if got, ok := Pick(files, part); got != want || ok != (want != "") {
			t.Errorf("%s: %q, %v", part, got, ok)
		}
	}
}
