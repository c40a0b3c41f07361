// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"strings"
	"testing"

	"github.com/coder/websocket"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/pyjson"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// withExtraOutput returns the URL of a proxy that adds a value to each output in a worker's frames.
func withExtraOutput(t *testing.T, worker, value string) string {
	target, _ := url.Parse(worker)
	proxy := httputil.NewSingleHostReverseProxy(target)
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/ws" {
			proxy.ServeHTTP(w, r)
			return
		}
		from, _, err := websocket.Dial(r.Context(), worker+r.URL.RequestURI(), nil)
		if err != nil {
			return
		}
		defer from.CloseNow()
		to, err := websocket.Accept(w, r, nil)
		if err != nil {
			return
		}
		defer to.CloseNow()
		go func() {
			defer from.CloseNow()
			for {
				kind, body, err := to.Read(t.Context())
				if err != nil || from.Write(t.Context(), kind, body) != nil {
					return
				}
			}
		}()
		for {
			kind, body, err := from.Read(t.Context())
			body = bytes.Replace(body, []byte(`"images":`), []byte(`"score":[`+value+`],"images":`), 1)
			if err != nil || to.Write(t.Context(), kind, body) != nil {
				return
			}
		}
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func TestOutputsAreNeverDroppedSilently(t *testing.T) {
	for value, isReadable := range map[string]bool{"NaN,-Infinity": true, "tensor(1)": false} {
		t.Run(value, func(t *testing.T) {
			w := scripted(t, comfyworker.Config{})
			all := []Registration{{Name: "a", URL: withExtraOutput(t, w.URL(), value)}}
			p := started(t, Config{Workers: func(ctx context.Context, fn func([]Registration)) error {
				fn(all)
				<-ctx.Done()
				return nil
			}}, w)
			h, _, err := ran(t, p, prompted(t, "1", basic))
			if !isReadable {
				if failed := (*comfy.PromptError)(nil); !errors.As(err, &failed) || failed.Type != "UnreadableOutput" {
					t.Fatalf("got %v, want UnreadableOutput", err)
				}
				return
			}
			for _, m := range h.messages {
				if err == nil && strings.Contains(string(pyjson.Restore(m.Data)), value) {
					return
				}
			}
			t.Errorf("no output with %s in %v: %v", value, h.kinds(), err)
		})
	}
}

func TestCallsUsePythonsJSON(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if body, _ := io.ReadAll(r.Body); string(body) != `{"a":NaN}` {
			t.Errorf("the worker got %s", body)
		}
		io.WriteString(w, `{"Node":{"input":{"required":{"x":["FLOAT",{"max":Infinity}]}}}}`)
	}))
	defer server.Close()
	body := objectOf(field("a", []byte(pyjson.NaN))).JSON()
	raw, err := api{base: server.URL, http: server.Client()}.read(t.Context(), http.MethodPost, "/", nil, body, maxResponseBytes)
	if err != nil {
		t.Fatal(err)
	}
	if classes, err := parseClasses(raw); err != nil || len(classes["Node"].inputs) != 1 {
		t.Errorf("classes %v, %v", classes, err)
	}
}
