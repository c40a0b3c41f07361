// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// withModels returns a worker with an embedding and a file in a node pack's own folder. Both have the given size.
func withModels(t *testing.T, size *atomic.Int64, canEncode bool) *comfyworker.Worker {
	cfg := withSaver(nil)
	if !canEncode {
		cfg.Classes["CLIPTextEncode"] = []byte("null")
	}
	cfg.Embeddings = []string{"styles/ink"}
	cfg.Intercept = func(next http.Handler) http.Handler {
		return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			switch r.URL.Path {
			case "/api/models":
				fmt.Fprint(w, `["embeddings", "faces"]`)
			case "/api/experiment/models/faces":
				fmt.Fprintf(w, `[{"name": "v1\\face.pth", "size": %d}, {"name": "equal.pth", "size": 5}]`, size.Load())
			case "/api/experiment/models/embeddings":
				fmt.Fprintf(w, `[{"name": "styles/ink.pt", "size": %d}]`, size.Load())
			default:
				next.ServeHTTP(w, r)
			}
		})
	}
	return scripted(t, cfg)
}

func TestModelsOfDifferentSizeAreNotMixed(t *testing.T) {
	simulate(t, func(t *testing.T) {
		var a, b atomic.Int64
		a.Store(100)
		b.Store(100)
		p := started(t, Config{Poll: time.Second}, withModels(t, &a, true), withModels(t, &b, false))
		face := saverPrompt(t, "v1/face.pth")
		if got, err := candidateNames(p, face); got != "ab" {
			t.Fatalf("with equal files the candidates are %q (%v)", got, err)
		}
		b.Store(200)
		time.Sleep(defaultRefresh + 2*time.Second)
		inObject := prompted(t, "p", `{"1": {"class_type": "SaveAny", "inputs": {"lora_1": {"on": true, "lora": "v1/face.pth"}}}}`)
		for pr, file := range map[*comfy.Prompt]string{face: "faces/v1/face.pth", inObject: "faces/v1/face.pth", saverPrompt(t, "a (embedding:ink:1.1)"): "embeddings/styles/ink.pt"} {
			if err := p.Check(pr); err == nil || !strings.Contains(err.Error(), file+" (node 1) has 100 bytes on worker a and 200 on b") {
				t.Errorf("%s: %v", pr.Graph, err)
			}
			if _, err := p.ReserveOn(pr, "a"); !errors.Is(err, comfy.ErrBusy) {
				t.Errorf("reserving a worker for %s: %v", pr.Graph, err)
			}
		}
		assigned := prompted(t, "p", `{"1": {"class_type": "SaveAny", "inputs": {"value": "v1/face.pth"}, "_meta": {"title": "Face @b"}}}`)
		assigned.Assigned = []string{"b"}
		onlyOnA := prompted(t, "p", strings.Replace(basic, "a red circle", "embedding:ink", 1))
		for pr, want := range map[*comfy.Prompt]string{saverPrompt(t, "equal.pth"): "ab", assigned: "b", onlyOnA: "a"} {
			if got, err := candidateNames(p, pr); got != want {
				t.Errorf("the candidates of %s are %q (%v), want %q", pr.Graph, got, err, want)
			}
		}
		a.Store(200)
		time.Sleep(defaultRefresh + 2*time.Second)
		if got, err := candidateNames(p, face); got != "ab" {
			t.Errorf("after the copy the candidates are %q (%v)", got, err)
		}
	})
}

func TestModelConflictCountsOnlyInTheMenusFolder(t *testing.T) {
	withVisionSize := func(size int) *comfyworker.Worker {
		pages := map[string]string{
			"/api/models":                          `["clip_vision", "text_encoders"]`,
			"/api/experiment/models/clip_vision":   fmt.Sprintf(`[{"name": "model.safetensors", "size": %d}]`, size),
			"/api/experiment/models/text_encoders": `[{"name": "model.safetensors", "size": 5}, {"name": "t5.safetensors", "size": 6}]`,
		}
		return scripted(t, comfyworker.Config{
			Classes: map[string]json.RawMessage{
				"SaveText":   json.RawMessage(`{"input": {"required": {"clip_name": [["model.safetensors", "t5.safetensors"]]}}, "output": [], "output_node": true}`),
				"SaveVision": json.RawMessage(`{"input": {"required": {"clip_name": [["model.safetensors"]]}}, "output": [], "output_node": true}`),
			},
			Intercept: func(next http.Handler) http.Handler {
				return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
					if page, ok := pages[r.URL.Path]; ok {
						fmt.Fprint(w, page)
						return
					}
					next.ServeHTTP(w, r)
				})
			},
		})
	}
	p := started(t, Config{}, withVisionSize(100), withVisionSize(200))
	check := func(class string) error {
		return p.Check(prompted(t, "p", `{"1": {"class_type": "`+class+`", "inputs": {"clip_name": "model.safetensors"}}}`))
	}
	if err := check("SaveText"); err != nil {
		t.Errorf("the equal file is refused: %v", err)
	}
	if err := check("SaveVision"); err == nil || !strings.Contains(err.Error(), "clip_vision/model.safetensors") {
		t.Errorf("the differing file: %v", err)
	}
}
