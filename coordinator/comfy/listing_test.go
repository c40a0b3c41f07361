// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// writeSizes is a response that keeps only the sizes of its writes.
type writeSizes struct {
	http.ResponseWriter
	total, largest int
}

func (w *writeSizes) Write(p []byte) (int, error) {
	w.total, w.largest = w.total+len(p), max(w.largest, len(p))
	return len(p), nil
}

func TestListingsAreStreamed(t *testing.T) {
	const prompts, workflowBytes = 20, 100_000
	s, base := serve(t, Config{Backend: newFake(t, 0, succeed)})
	for i := range prompts {
		workflow := strings.Repeat("x", workflowBytes)
		post(t, base+"/prompt", fmt.Appendf(nil, `{"prompt":%s,"extra_data":{"workflow":%q}}`, fmt.Sprintf(picture, i), workflow), http.StatusOK)
	}
	_, pending := s.listQueue(nil)
	for _, e := range pending {
		s.history.insert(newRun(s.driver, e, e.body.Load()).end(nil), &s.runs)
	}
	for _, path := range []string{"/queue", "/history"} {
		w := &writeSizes{ResponseWriter: httptest.NewRecorder()}
		s.Handler().ServeHTTP(w, httptest.NewRequestWithContext(t.Context(), http.MethodGet, path, nil))
		if w.total < prompts*workflowBytes || w.largest > 2*workflowBytes {
			t.Errorf("%s has %d bytes, of which %d were written at once", path, w.total, w.largest)
		}
	}
}
