// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/test/support/comfyworker"
)

// sharedFolder is a folder that acts as a shared store, with conditional writes and injected faults.
type sharedFolder struct {
	blobstore.Store
	beforeCreate func() error
	listing      chan struct{} // List waits until it is closed; may be nil
}

func (sharedFolder) IsShared() bool { return true }

func (s sharedFolder) Create(ctx context.Context, key string, r io.Reader, size int64) error {
	if s.beforeCreate != nil && !strings.Contains(key, blobstore.RecordFolder) {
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
	ours, err := blobstore.GetBytes(t.Context(), folder, "files/"+filestore.PathOf(h.image()))
	if err != nil || len(ours) == 0 || string(ours) == "theirs" || calls.Load() != 3 {
		t.Errorf("%v has %q (%v) after %d writes", h.image(), ours, err, calls.Load())
	}
}

// spaceSink frees the store when a run reports that it is full.
type spaceSink struct {
	heard
	isFreed atomic.Bool
}

func (s *spaceSink) ReportStall(err error) {
	if errors.Is(err, blobstore.ErrFull) {
		s.isFreed.Store(true)
	}
}

func TestResultWaitsForAFullStore(t *testing.T) {
	sink := &spaceSink{}
	p := started(t, Config{Blobs: sharedFolder{Store: blobFolder(t, t.TempDir()), beforeCreate: func() error {
		if sink.isFreed.Load() {
			return nil
		}
		return blobstore.ErrFull
	}}}, scripted(t, comfyworker.Config{}))
	l, err := p.Reserve(prompted(t, "p", basic))
	if err != nil {
		t.Fatal(err)
	}
	defer l.Release()
	if err := l.Run(t.Context(), sink); err != nil || !sink.isFreed.Load() || !p.HasFile(sink.image()) {
		t.Errorf("got %v after %v", err, sink.kinds())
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
