// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"context"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/store/records"
)

// stalledRecords is an empty database that confirms no write until isUp is closed.
type stalledRecords struct{ isUp chan struct{} }

func (stalledRecords) List(context.Context, string, func(string, []byte) error) error { return nil }
func (stalledRecords) Capacity(context.Context) int64                                 { return 1 << 20 }

func (r stalledRecords) Commit(ctx context.Context, _ []records.Change) error {
	select {
	case <-r.isUp:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

func TestPromptsAreRefusedWhileEtcdStalls(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		blobs, err := blobstore.OpenFolder(t.TempDir())
		if err != nil {
			t.Fatal(err)
		}
		db := stalledRecords{make(chan struct{})}
		f := newTimedFarm(t, Config{Blobs: blobs, Records: db})
		send := func(id string) *httptest.ResponseRecorder {
			w := httptest.NewRecorder()
			r := httptest.NewRequestWithContext(WithCaller(t.Context(), "ada", false), "POST", "/prompt", bytes.NewReader(imagePrompt(id, "")))
			f.server.Handler().ServeHTTP(w, r)
			return w
		}
		early := make(chan int)
		go func() { early <- send("early").Code }()
		f.pass(2 * maxWriteDelay)
		if w := send("refused"); w.Code != http.StatusServiceUnavailable || !strings.Contains(w.Body.String(), "etcd has not confirmed a write for 30s") {
			t.Errorf("during the outage: %d %s", w.Code, w.Body)
		}
		close(db.isUp)
		first := <-early
		f.pass(2 * maxWriteDelay)
		late := send("late").Code
		if pending, _ := f.server.Waiting(); first != http.StatusOK || late != http.StatusOK || pending != 2 {
			t.Errorf("after the outage: statuses %d and %d, and %d waiting prompts", first, late, pending)
		}
	})
}
