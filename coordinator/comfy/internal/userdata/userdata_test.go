// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package userdata

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

var errHangs = errors.New("no answer")

// faultyBucket is a shared store in which reads of some keys fail.
type faultyBucket struct {
	blobstore.Store
	faults map[string]error
}

func (faultyBucket) IsShared() bool { return true }

func (b faultyBucket) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	switch err := b.faults[key]; {
	case errors.Is(err, errHangs):
		<-ctx.Done()
		return nil, ctx.Err()
	case err != nil:
		return nil, err
	}
	return b.Store.Get(ctx, key)
}

// requester sends a request such as "GET /settings", and checks the status and a part of the answer.
type requester func(request, body string, status int, want string)

func start(t *testing.T, dir string, blobs blobstore.Store) requester {
	t.Helper()
	s, err := Open(t.Context(), Config{
		Dir: dir, Blobs: blobs, MaxBodyBytes: 1 << 20, Log: slog.New(slog.DiscardHandler), Notify: t.Logf,
		Query: func(r *http.Request) url.Values { return r.URL.Query() },
		ReadBody: func(_ http.ResponseWriter, r *http.Request) ([]byte, bool) {
			body, err := io.ReadAll(r.Body)
			return body, err == nil
		},
		Fail:             func(w http.ResponseWriter, _ *http.Request, err error) { http.Error(w, err.Error(), 500) },
		RefuseForStorage: func(http.ResponseWriter, error) bool { return false },
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { s.Close() })
	mux := http.NewServeMux()
	for pattern, handler := range s.Routes() {
		mux.Handle(pattern, handler)
	}
	return func(request, body string, status int, want string) {
		t.Helper()
		method, target, _ := strings.Cut(request, " ")
		w := httptest.NewRecorder()
		mux.ServeHTTP(w, httptest.NewRequest(method, target, strings.NewReader(body)))
		if w.Code != status || !strings.Contains(w.Body.String(), want) {
			t.Errorf("%s: %d %s, want %d %s", request, w.Code, w.Body, status, want)
		}
	}
}

// rewrite changes a file's content, and moves its modification time by the given amount.
func rewrite(t *testing.T, path, content string, later time.Duration) {
	t.Helper()
	info, err := os.Stat(path)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(os.WriteFile(path, []byte(content), 0o600), os.Chtimes(path, time.Time{}, info.ModTime().Add(later))); err != nil {
		t.Fatal(err)
	}
}

func TestFailingObjectIsSkippedAndKept(t *testing.T) {
	for _, fault := range []error{blobstore.ErrDamaged, errors.New("500 InternalError"), errHangs} {
		synctest.Test(t, func(t *testing.T) {
			bucket, dir := faultyBucket{blobstore.NewMemory(), map[string]error{}}, t.TempDir()
			require := start(t, t.TempDir(), bucket)
			require("POST /settings/theme", `"dark"`, 200, "")
			require("POST /userdata/w%2Fbad", "precious", 200, "")
			require("POST /userdata/w%2Fgood", "fine", 200, "")

			bucket.faults["user/w/bad"], bucket.faults["user/"+settingsFile] = fault, fault
			start(t, dir, bucket)
			require = start(t, dir, bucket)
			require("GET /userdata/w%2Fgood", "", 200, "fine")
			require("GET /userdata?dir=w", "", 200, `["bad","good"]`)
			require("GET /settings", "", 200, "{}")
			require("POST /settings/other", "1", 500, "DELETE /userdata/"+settingsFile)
			require("POST /userdata/w%2Fbad?overwrite=false", "new", 409, "")
			if !errors.Is(fault, errHangs) {
				require("GET /userdata/w%2Fbad", "", 500, fault.Error())
				require("POST /userdata/w/move/moved", "", 500, fault.Error())
			}

			clear(bucket.faults)
			require("GET /settings/theme", "", 200, "dark")
			require("POST /userdata/w/move/moved", "", 200, "")
			start(t, t.TempDir(), bucket)("GET /userdata/moved%2Fbad", "", 200, "precious")
		})
	}
}

func TestDamagedCopyIsDownloadedAgain(t *testing.T) {
	bucket, dir := faultyBucket{Store: blobstore.NewMemory()}, t.TempDir()
	require := start(t, dir, bucket)
	require("POST /userdata/a", "right", 200, "")
	rewrite(t, filepath.Join(dir, "user-cache", "a"), "wrong", 0)
	require("GET /userdata/a", "", 200, "right")
	rewrite(t, filepath.Join(dir, "user-cache", "a"), "wrong", 0)
	require("POST /userdata/a/move/b", "", 200, "")
	start(t, t.TempDir(), bucket)("GET /userdata/b", "", 200, "right")
}

func TestFolderTellsDamageFromEdits(t *testing.T) {
	dir := t.TempDir()
	require := start(t, dir, nil)
	require("POST /settings/theme", `"dark"`, 200, "")
	require("POST /userdata/w%2Fdamaged", "right", 200, "")
	require("POST /userdata/w%2Fedited", "first", 200, "")
	rewrite(t, filepath.Join(dir, "user", settingsFile), `{"theme":"dork"}`, 0)
	rewrite(t, filepath.Join(dir, "user", "w", "damaged"), "wrong", 0)
	rewrite(t, filepath.Join(dir, "user", "w", "edited"), "second", time.Minute)

	require = start(t, dir, nil)
	require("GET /settings/theme", "", 200, "null")
	require("POST /settings/other", "1", 500, "damaged")
	require("POST /userdata/w/move/v", "", 200, "")
	require("GET /userdata/v%2Fedited", "", 200, "second")
	require("GET /userdata/v%2Fdamaged", "", 500, "the blob is damaged")
	folder, _ := blobstore.OpenFolder(dir)
	if err := blobcheck.Verify(t.Context(), folder, "user/v/damaged"); !errors.Is(err, blobstore.ErrDamaged) {
		t.Errorf("a backup would not notice the damage: %v", err)
	}
	require("POST /userdata/v%2Fdamaged", "again", 200, "")
	require("GET /userdata/v%2Fdamaged", "", 200, "again")
	require("DELETE /userdata/"+settingsFile, "", 204, "")
	require("POST /settings/other", "1", 200, "")
}
