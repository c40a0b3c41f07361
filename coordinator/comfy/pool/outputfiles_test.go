// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// withSaver describes a worker with the output node SaveAny.
func withSaver(output func(*comfyworker.Worker, comfyworker.Node) json.RawMessage) comfyworker.Config {
	return comfyworker.Config{Output: output, Classes: map[string]json.RawMessage{
		"SaveAny": json.RawMessage(`{"input": {"required": {"value": ["STRING"]}}, "output": [], "output_node": true}`),
	}}
}

func saverPrompt(t *testing.T, value string) *comfy.Prompt {
	return prompted(t, "p", `{"1": {"class_type": "SaveAny", "inputs": {"value": "`+value+`"}}}`)
}

// outputOf runs a prompt, and returns the last output in compact form.
func outputOf(t *testing.T, p *Pool, pr *comfy.Prompt) string {
	t.Helper()
	h, _, err := ran(t, p, pr)
	if err != nil {
		t.Fatal(err)
	}
	output, _ := h.last("executed").Get("output")
	return string(toJSON(output))
}

func TestEveryNameInAnOutputIsTheFarms(t *testing.T) {
	const output = `{"result":["3d/part_0000N.obj",{"fov":35},"temp/bg_0000N.png"],"model":"view_0000N.glb [temp]",` +
		`"gifs":[{"filename":"clip_0000N.mp4","subfolder":"v","type":"output","format":"video/h264-mp4","workflow":"clip_0000N.png"}],` +
		`"deep":[{"frames":[{"filename":"frame_0000N_.png"}],"source":{"filename":"absent.png"}}],"text":["see v/clip.mp4","v/clip_0000N.mp4"]}`
	files := []string{"3d/part_0000N.obj [output]", "bg_0000N.png [temp]", "view_0000N.glb [temp]", "v/clip_0000N.mp4 [output]", "v/clip_0000N.png [output]", "frame_0000N_.png [output]"}
	cfg := withSaver(func(w *comfyworker.Worker, n comfyworker.Node) json.RawMessage {
		for _, name := range files {
			f := parseAnnotated(strings.ReplaceAll(name, "N", "1"))
			w.Put(f.Type, f.Subfolder, f.Name, []byte(name+string(n.Inputs["value"])))
		}
		return json.RawMessage(strings.ReplaceAll(output, "N", "1"))
	})
	p := started(t, Config{}, scripted(t, cfg), scripted(t, cfg))
	for _, number := range []string{"1", "2", "1"} { // the third comes from a worker's cache
		if got, want := outputOf(t, p, saverPrompt(t, number)), strings.ReplaceAll(output, "N", number); got != want {
			t.Fatalf("got  %s\nwant %s", got, want)
		}
		for _, name := range files {
			if _, got := viewed(t, p, comfy.View{File: parseAnnotated(strings.ReplaceAll(name, "N", number))}); got != name+`"`+number+`"` {
				t.Errorf("prompt %s is served %q for %s", number, got, name)
			}
		}
	}
}

func TestOldFileThatAnOutputNamesIsNoResult(t *testing.T) {
	cfg := withSaver(func(_ *comfyworker.Worker, n comfyworker.Node) json.RawMessage {
		if string(n.Inputs["value"]) == `"text"` {
			return json.RawMessage(`{"text":["mesh.glb"]}`)
		}
		return json.RawMessage(`{"result":["mesh.glb"]}`)
	})
	for name, c := range map[string]struct {
		value, owner string
		age          time.Duration
		isResult     bool
	}{
		"the client's name of an old file": {"mesh.glb", "", time.Hour, false},
		"the client's name of a new file":  {"mesh.glb", "", -time.Hour, true},
		"the node's name of an old file":   {"x", "", time.Hour, true},
		"the same for a token":             {"x", "token", time.Hour, false},
		"a text that equals an old name":   {"text", "", time.Hour, false},
		"a text that names a new file":     {"text", "", -time.Hour, true},
	} {
		cfg.Intercept = func(next http.Handler) http.Handler {
			return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
				w.Header().Set("Etag", fmt.Sprintf(`"%x-4"`, time.Now().Add(-c.age).UnixNano()))
				next.ServeHTTP(w, r)
			})
		}
		w := scripted(t, cfg)
		w.Put(kindOutput, "", "mesh.glb", []byte("mesh"))
		p, pr := started(t, Config{}, w), saverPrompt(t, c.value)
		pr.Owner = c.owner
		if outputOf(t, p, pr); p.store.Has(file{Type: kindOutput, Name: "mesh.glb"}) != c.isResult {
			t.Errorf("%s is stored: %t", name, !c.isResult)
		}
	}
}

func TestViewDoesNotChooseAmongDifferentFiles(t *testing.T) {
	a, b := scripted(t, comfyworker.Config{}), scripted(t, comfyworker.Config{})
	a.Put(kindOutput, "", "differs.png", []byte("one"))
	b.Put(kindOutput, "", "differs.png", []byte("two"))
	a.Put(kindOutput, "", "equal.png", []byte("equal.png"))
	b.Put(kindOutput, "", "equal.png", []byte("equal.png"))
	b.Put(kindOutput, "", "single.png", []byte("single.png"))
	p := started(t, Config{}, a, b)
	for _, name := range []string{"equal.png", "single.png"} {
		if _, got := viewed(t, p, comfy.View{File: file{Type: kindOutput, Name: name}}); got != name {
			t.Errorf("%s has %q", name, got)
		}
	}
	resp, err := p.View(t.Context(), comfy.View{File: file{Type: kindOutput, Name: "differs.png"}})
	if closeBody(resp); !errors.Is(err, comfy.ErrAmbiguousFile) || !strings.Contains(err.Error(), "between a and b") {
		t.Errorf("got %v", err)
	}
}

func TestFilesAreListedFromTheStore(t *testing.T) {
	cfg := comfyworker.Config{Pages: map[string]string{
		"/internal/files/output": `["top_00001_.png [output]"]`,
		"/internal/files/input":  `["distorch-inputs-0123456789abcdef-dog.png [input]", "cat.png [input]", "own.png [input]"]`,
	}}
	p := started(t, Config{}, scripted(t, cfg), scripted(t, cfg))
	uploaded(t, p, catFile, false, "cat")
	for seed, prefix := range []string{"top", "top", "sub/a", "private", "another"} {
		pr := prompted(t, "p", strings.Replace(seeded(seed), "golden/a", prefix, 1))
		if prefix == "private" {
			pr.Owner = "token"
		}
		outputOf(t, p, pr)
	}
	viewed(t, p, comfy.View{File: file{Type: kindOutput, Name: "top_00001_.png"}})
	for kind, want := range map[string]string{
		kindOutput: `200 ["another_00001_.png [output]","top_00002_.png [output]","top_00001_.png [output]"]`,
		kindInput:  `200 ["cat.png [input]","own.png [input]"]`, kindTemp: `200 []`, "models": `400 `,
	} {
		resp, err := p.Get(t.Context(), filesRoute+kind, nil)
		if err != nil {
			t.Fatal(err)
		}
		body, _ := io.ReadAll(resp.Body)
		if closeBody(resp); fmt.Sprintf("%d %s", resp.StatusCode, body) != want {
			t.Errorf("%s: %d %s, want %s", kind, resp.StatusCode, body, want)
		}
	}
}

func TestResultOfAnUndeliveredOutputNeedsNoDownload(t *testing.T) {
	w := scripted(t, withSaver(func(w *comfyworker.Worker, _ comfyworker.Node) json.RawMessage {
		w.Put(kindOutput, "", "first.png", []byte("123456"))
		return json.RawMessage(`{"images":[{"filename":"first.png"},{"filename":"absent.png"}]}`)
	}))
	p := started(t, Config{Storage: 12}, w)
	if _, _, err := ran(t, p, saverPrompt(t, "x")); err == nil {
		t.Fatal("the prompt has succeeded without its second file")
	}
	uploaded(t, p, catFile, false, "twelve bytes")
}
