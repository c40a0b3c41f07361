// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy_test

import (
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
)

func TestRawBatchInput(t *testing.T) {
	d := newSite(t).start()
	for _, c := range []struct {
		name, content string
		length        int64
		status        int
		want          string
	}{
		{"face.png", "same", 4, http.StatusOK, "face-0967115f.png"},
		{"a/face.png", "same", -1, http.StatusBadRequest, "without a folder"},
		{"face.png", "", 0, http.StatusBadRequest, "its content"},
		{"face.png", "same", 1 << 40, http.StatusRequestEntityTooLarge, "comfy.max_upload_size"},
	} {
		w, ctx := httptest.NewRecorder(), comfy.WithCaller(t.Context(), "ada", false)
		r := httptest.NewRequestWithContext(ctx, http.MethodPost, "/v1/batch-inputs?name="+c.name, strings.NewReader(c.content))
		r.ContentLength = c.length
		if d.server.FarmHandler().ServeHTTP(w, r); w.Code != c.status || !strings.Contains(w.Body.String(), c.want) {
			t.Errorf("%+v: status %d: %s", c, w.Code, w.Body)
		}
	}
	const stored = "face-0967115f.png"
	if got := d.get("/view?type=input&filename=" + stored); got != "same" {
		t.Errorf("the stored file has %q", got)
	}
	d.asClient("bob", "POST", "", copyBatch(stored), http.StatusBadRequest)
	if name := d.uploadAs("ada"); name != stored {
		t.Errorf("the same file as JSON is stored as %s", name)
	}
}
