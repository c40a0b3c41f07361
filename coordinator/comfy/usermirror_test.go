// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"io"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// userBucket is a folder that acts as a shared store, and can have an outage.
type userBucket struct {
	blobstore.Store
	isDown atomic.Bool
}

func (*userBucket) IsShared() bool { return true }

func (b *userBucket) Put(ctx context.Context, key string, r io.Reader, size int64) error {
	if b.isDown.Load() {
		return blobstore.ErrUnreachable
	}
	return b.Store.Put(ctx, key, r, size)
}

func TestUserDataFollowsTheDispatcher(t *testing.T) {
	folder, err := blobstore.OpenFolder(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	bucket, firstDir, base := &userBucket{Store: folder}, t.TempDir(), ""
	takeOver := func(dir string) { _, base = serve(t, Config{Backend: newFake(t, 1, succeed), Blobs: bucket, Dir: dir}) }
	require := func(method, path, body string, status int, want string) {
		t.Helper()
		request, _ := http.NewRequestWithContext(t.Context(), method, base+path, strings.NewReader(body))
		request.Close = true
		response, err := http.DefaultClient.Do(request)
		if err != nil {
			t.Fatal(err)
		}
		defer response.Body.Close()
		if got, _ := io.ReadAll(response.Body); response.StatusCode != status || !strings.Contains(string(got), want) {
			t.Errorf("%s %s: %d %s, want %d %s", method, path, response.StatusCode, got, status, want)
		}
	}

	takeOver(firstDir)
	require("POST", "/settings/theme", `"dark"`, 200, "")
	require("POST", "/userdata/workflows%2Fa.json", "first", 200, "")
	require("POST", "/userdata/workflows%2Fb.json", "b", 200, "")
	require("POST", "/userdata/drafts%2Fc.json", "c", 200, "")

	takeOver(t.TempDir())
	require("GET", "/settings/theme", "", 200, "dark")
	require("POST", "/userdata/workflows%2Fa.json", "second", 200, "")
	require("DELETE", "/userdata/workflows%2Fb.json", "", 204, "")
	require("POST", "/userdata/drafts/move/workflows%2Fold", "", 200, "")
	bucket.isDown.Store(true)
	require("POST", "/userdata/workflows%2Fa.json", "refused", 503, "unreachable")
	require("GET", "/userdata/workflows%2Fa.json", "", 200, "second")

	takeOver(firstDir)
	require("GET", "/userdata?dir=.&recurse=true", "", 200, `["comfy.settings.json","workflows/a.json","workflows/old/c.json"]`)
	require("GET", "/userdata/workflows%2Fa.json", "", 200, "second")
}
