// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// A node can list any name. The bare name of a 3D model counts as a file of the output folder.
func TestResultOmitsTheDigestOfAnotherOwnersFile(t *testing.T) {
	for client, wantDigests := range map[string]int{"ada": 2, "bob": 1} {
		w := scripted(t, comfyworker.Config{})
		all := []Registration{{Name: "a", URL: withExtraOutput(t, w.URL(), `"ada.glb"`)}}
		p := started(t, Config{Workers: func(ctx context.Context, fn func([]Registration)) error {
			fn(all)
			<-ctx.Done()
			return nil
		}}, w)
		if err := p.store.Put(t.Context(), file{Type: kindOutput, Name: "ada.glb"}, "client/ada", "p", strings.NewReader("mesh"), -1); err != nil {
			t.Fatal(err)
		}
		s := startSplitServer(t, p, t.TempDir(), &recordMap{all: map[string][]byte{}})
		call := func(method, path, body string) string {
			out, ctx := httptest.NewRecorder(), comfy.WithCaller(t.Context(), client, false)
			s.server.FarmHandler().ServeHTTP(out, httptest.NewRequestWithContext(ctx, method, "/v1/batches"+path, strings.NewReader(body)))
			return out.Body.String()
		}
		var created struct{ ID string }
		if err := json.Unmarshal([]byte(call(http.MethodPost, "", `{"prompt":`+basic+`}`)), &created); err != nil {
			t.Fatal(err)
		}
		var results string
		eventually(t, p, "the batch has a result", func() bool {
			results = call(http.MethodGet, "/"+created.ID+"/results", "")
			return strings.Contains(results, "ada.glb")
		})
		if got := strings.Count(results, `"sha256"`); got != wantDigests {
			t.Errorf("%s sees %d digests, want %d: %s", client, got, wantDigests, results)
		}
	}
}
