// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// newTextBackend returns a backend whose worker has the node pack and these text encoders.
func newTextBackend(t *testing.T, own, cluster string) *fakeBackend {
	b := newFake(t, 1, nil)
	b.classes = map[string]json.RawMessage{
		"CLIPLoader":       []byte(`{"input":{"required":{"clip_name":[[` + own + `]],"type":[["wan"]]}},"output":["CLIP"]}`),
		"DistorchLoadCLIP": []byte(`{"input":{"optional":{"clip_name1":[[` + cluster + `]],"type":[["wan"]]}},"output":["CLIP"]}`),
		"CLIPTextEncode":   []byte(`{"input":{"required":{"text":["STRING"],"clip":["CLIP"]}},"output":["CONDITIONING"]}`),
		textExportClass:    []byte(`{"input":{"required":{"conditioning":["CONDITIONING"]}},"output":[],"output_node":true}`),
	}
	return b
}

func postText(ctx context.Context, s *Server, encoder, prompt string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	s.FarmHandler().ServeHTTP(w, httptest.NewRequestWithContext(WithCaller(ctx, "ada", false), http.MethodPost, "/v1/encoded-text?encoder="+encoder, strings.NewReader(prompt)))
	return w
}

func TestEncodeText(t *testing.T) {
	for _, c := range []struct {
		name, own, cluster, encoder string
		status                      int
		want                        string
	}{
		{"the only encoder", `"clip_l","UMT5_a"`, `"UMT5_a"`, "", http.StatusOK, `"clip_name":"UMT5_a","type":"wan"`},
		{"the cluster's encoder", ``, `"umt5_b"`, "", http.StatusOK, `"clip_name1":"umt5_b"`},
		{"a named encoder", `"umt5_a","mine"`, ``, "mine", http.StatusOK, `"clip_name":"mine"`},
		{"quoted text", `"umt5_a"`, ``, "", http.StatusOK, `"text":"a \"fox\""`},
		{"two encoders", `"umt5_a"`, `"umt5_b"`, "", http.StatusBadRequest, "umt5_a, umt5_b"},
		{"no encoder", `"clip_l"`, ``, "", http.StatusBadRequest, "models/text_encoders"},
		{"an unknown encoder", `"umt5_a"`, ``, "other", http.StatusBadRequest, `text encoder \"other\"`},
		{"a failing worker", `"umt5_damaged"`, ``, "", http.StatusConflict, "header too large"},
	} {
		t.Run(c.name, func(t *testing.T) {
			b := newTextBackend(t, c.own, c.cluster)
			b.play = func(_ context.Context, p *Prompt, sink Sink, _ <-chan struct{}) error { // The file is the graph.
				if strings.Contains(string(p.Graph), "damaged") {
					return &PromptError{Node: "load", Message: "header too large"}
				}
				b.change(func() { b.files[FileRef{Name: "text", Type: "temp"}] = p.Graph })
				say(sink, "executed", `{"node":"export","output":{"conditioning":[{"filename":"text","type":"temp"}]},"prompt_id":%q}`, p.ID)
				return nil
			}
			s, _ := serve(t, Config{Backend: b})
			if w := postText(t.Context(), s, c.encoder, `a "fox"`); w.Code != c.status || !strings.Contains(w.Body.String(), c.want) {
				t.Errorf("got %d %s, want %d with %s", w.Code, w.Body, c.status, c.want)
			}
		})
	}
}

func TestEncodeTextCancelsAnAbandonedPrompt(t *testing.T) {
	ctx, abandon := context.WithCancel(t.Context())
	defer abandon()
	b, interrupts := newTextBackend(t, `"umt5"`, ``), make(chan (<-chan struct{}), 1)
	b.play = func(ctx context.Context, _ *Prompt, _ Sink, interrupted <-chan struct{}) error {
		interrupts <- interrupted
		abandon()
		<-ctx.Done()
		return ErrInterrupted
	}
	s, _ := serve(t, Config{Backend: b})
	if w := postText(ctx, s, "", "a fox"); ctx.Err() == nil {
		t.Fatalf("the prompt did not run: %s", w.Body)
	}
	select {
	case <-<-interrupts:
	default:
		t.Error("the worker was not interrupted")
	}
}
