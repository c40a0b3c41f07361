// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/farm/blobstore"
	"github.com/distorch/distorch/internal/testing/comfyworker"
)

// sharedFolder is a folder that acts as a shared store, with conditional writes and injected faults.
type sharedFolder struct {
	blobstore.Store
	beforeCreate func() error
	listing      chan struct{} // List waits until it is closed; may be nil
}

func (sharedFolder) IsShared() bool { return true }

func (s sharedFolder) Create(ctx context.Context, key string, r io.Reader, size int64) error {
	if s.beforeCreate != nil && !strings.Contains(key, recordFolder) {
		if err := s.beforeCreate(); err != nil {
			return err
		}
	}
	if _, err := blobstore.GetBytes(ctx, s.Store, key); err == nil {
		return blobstore.ErrExists
	}
	return s.Put(ctx, key, r, size)
}

func (s sharedFolder) List(ctx context.Context, prefix string, fn func(blobstore.Info) error) error {
	if s.listing != nil {
		select {
		case <-s.listing:
		case <-ctx.Done():
		}
	}
	return s.Store.List(ctx, prefix, fn)
}

func blobFolder(t testing.TB, dir string) blobstore.Store {
	t.Helper()
	blobs, err := blobstore.OpenFolder(dir)
	if err != nil {
		t.Fatal(err)
	}
	return blobs
}

func openedFiles(t *testing.T, cfg Config) *fileStore {
	t.Helper()
	s, err := openFileStore(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func storedResult(t *testing.T, s *fileStore, name, content string) file {
	t.Helper()
	f, err := s.claim(t.Context(), file{Type: kindOutput, Name: name})
	if err == nil {
		err = s.put(t.Context(), f, "", strings.NewReader(content), -1)
	}
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func TestFilesOfTheLastReleaseOpenInTheBlobStore(t *testing.T) {
	dir := t.TempDir()
	if err := os.MkdirAll(filepath.Join(dir, "files", "output", "golden"), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(filepath.Join(dir, "files", "output", "golden", "a_00007_.png"), []byte("old"), 0o600); err != nil {
		t.Fatal(err)
	}
	p := started(t, Config{Blobs: blobFolder(t, dir)}, scripted(t, comfyworker.Config{}))
	if _, body := viewed(t, p, comfy.View{File: file{Type: kindOutput, Subfolder: "golden", Name: "a_00007_.png"}}); body != "old" {
		t.Errorf("the old result has %q", body)
	}
	if h, _, err := ran(t, p, prompted(t, "p", basic)); err != nil || h.image().Name != "a_00008_.png" {
		t.Errorf("the next result is %v (%v)", h.image(), err)
	}
}

func TestPinnedFilesAreNotEvicted(t *testing.T) {
	blobs := blobFolder(t, t.TempDir())
	var s *fileStore
	s = openedFiles(t, Config{Blobs: blobs, Storage: 10, Pinned: func(f file) bool { return s.has(f) && f.Name == "pinned" }})
	pinned, err := s.keep(t.Context(), &comfy.Upload{FileRef: file{Type: kindInput, Name: "pinned"}, Content: strings.NewReader("123456")})
	if err != nil {
		t.Fatal(err)
	}
	first, second := storedResult(t, s, "a", "123"), storedResult(t, s, "b", "123")
	if !s.has(pinned) || s.has(first) || !s.has(second) {
		t.Errorf("stored: %v", s.files)
	}
	large := file{Type: kindInput, Name: "large"}
	_, err = s.keep(t.Context(), &comfy.Upload{FileRef: large, Content: strings.NewReader("12345")})
	if !errors.Is(err, blobstore.ErrFull) || !strings.Contains(err.Error(), "comfy.storage") {
		t.Errorf("an upload that does not fit beside the pinned file: %v", err)
	}
	if _, err := blobs.Get(t.Context(), s.key(large)); !errors.Is(err, blobstore.ErrNotFound) || len(s.taken) != 0 || !s.has(second) {
		t.Errorf("the refused upload changed the store: %v, %v, %v", err, s.taken, s.files)
	}
	if result := storedResult(t, s, "c", "12345"); !s.has(result) || !s.has(pinned) {
		t.Error("a result must be stored even if that exceeds the limit")
	}
	if s = openedFiles(t, Config{Blobs: blobs, Storage: 1}); !s.has(pinned) {
		t.Error("a restart evicted a file before the queue could pin it")
	}
}

func TestEvictedNamesAreNotAssignedAgain(t *testing.T) {
	cfg := Config{Blobs: blobFolder(t, t.TempDir()), Storage: 1}
	seen := map[file]bool{}
	for range 3 {
		s := openedFiles(t, cfg)
		for _, name := range []string{"a_00001_.png", "b.png", "c_99999_.png"} { // each evicts the one before
			f := storedResult(t, s, name, "x")
			if seen[f] {
				t.Errorf("%s was assigned again after a restart", f.Name)
			}
			seen[f] = true
		}
	}
}

func TestResultSurvivesAnOutageAndADeposedDispatcher(t *testing.T) {
	folder := blobFolder(t, t.TempDir())
	const contested = "files/output/golden/a_00001_.png"
	var calls atomic.Int32
	p := started(t, Config{Blobs: sharedFolder{Store: folder, beforeCreate: func() error {
		if calls.Add(1) == 1 {
			return blobstore.ErrUnreachable
		}
		return blobstore.PutBytes(t.Context(), folder, contested, []byte("theirs"))
	}}}, scripted(t, comfyworker.Config{}))
	h, _, err := ran(t, p, prompted(t, "p", basic))
	if err != nil {
		t.Fatal(err)
	}
	ours, err := blobstore.GetBytes(t.Context(), folder, "files/"+nameOf(h.image()))
	if err != nil || len(ours) == 0 || string(ours) == "theirs" || calls.Load() != 3 {
		t.Errorf("%v has %q (%v) after %d writes", h.image(), ours, err, calls.Load())
	}
}

func TestFullStoreFailsThePromptByName(t *testing.T) {
	full := sharedFolder{Store: blobFolder(t, t.TempDir()), beforeCreate: func() error { return blobstore.ErrFull }}
	p := started(t, Config{Blobs: full}, scripted(t, comfyworker.Config{}))
	_, _, err := ran(t, p, prompted(t, "p", basic))
	if failed, ok := errors.AsType[*comfy.PromptError](err); !ok || !strings.Contains(failed.Message, "blob store is full") {
		t.Errorf("got %v", err)
	}
}

func TestSharedStoreServesWhileItIsListed(t *testing.T) {
	blobs := sharedFolder{Store: blobFolder(t, t.TempDir()), listing: make(chan struct{})}
	cat := file{Type: kindInput, Name: "cat.png"}
	if err := blobstore.PutBytes(t.Context(), blobs, "files/input/cat.png", []byte("cat")); err != nil {
		t.Fatal(err)
	}
	p := started(t, Config{Blobs: blobs}, scripted(t, comfyworker.Config{}))
	if status, body := viewed(t, p, comfy.View{File: cat}); status != http.StatusOK || body != "cat" || !p.HasFile(cat) {
		t.Errorf("during the listing: %d %q", status, body)
	}
	close(blobs.listing)
	if other := uploaded(t, p, cat, false, "dog"); other.Name != "cat (1).png" || p.HasFile(file{Type: kindInput, Name: "cow.png"}) {
		t.Errorf("after the listing, another cat is named %s", other.Name)
	}
}

func BenchmarkOpen100000Files(b *testing.B) {
	dir := b.TempDir()
	if err := os.Mkdir(filepath.Join(dir, kindOutput), 0o700); err != nil {
		b.Fatal(err)
	}
	for i := range 100_000 {
		if err := os.WriteFile(filepath.Join(dir, kindOutput, fmt.Sprintf("a_%05d_.png", i)), nil, 0o600); err != nil {
			b.Fatal(err)
		}
	}
	for b.Loop() {
		if s, err := openFileStore(b.Context(), Config{Dir: dir}); err != nil || len(s.files) != 100_000 {
			b.Fatal(err)
		}
	}
}
