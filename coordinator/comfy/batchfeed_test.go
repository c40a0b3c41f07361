// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

// TestBatchLeavesSpaceForSinglePrompts runs a batch that is as large as the whole queue.
func TestBatchLeavesSpaceForSinglePrompts(t *testing.T) {
	t.Parallel()
	g := newGate()
	s, base := serve(t, Config{Backend: newFake(t, 1, g.play), MaxPending: 4})
	submit := func(colours string, want int) {
		t.Helper()
		request := `{"prompt":{"1":{"class_type":"EmptyImage","inputs":{"width":8,"height":8,"batch_size":1,"color":1}},
"2":{"class_type":"PreviewImage","inputs":{"images":["1",0]}}},"vary":[{"node":"1","input":"color","values":[` + colours + `]}]}`
		w := httptest.NewRecorder()
		s.FarmHandler().ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/v1/batches", strings.NewReader(request)))
		if w.Code != want {
			t.Fatalf("status %d, want %d: %s", w.Code, want, w.Body)
		}
	}
	submit("1,2,3,4", http.StatusCreated)
	<-g.began
	submit("5,6", http.StatusTooManyRequests)
	post(t, base+"/prompt", imagePrompt("a", ""), http.StatusOK)
	post(t, base+"/prompt", imagePrompt("b", ""), http.StatusOK)
	for range 6 { // This blocks unless the rest of the batch is queued.
		g.open <- nil
	}
}
