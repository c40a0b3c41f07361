// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sync/errgroup"
	"pgregory.net/rapid"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobcheck"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

func blobFolder(t testing.TB, dir string) blobstore.Store {
	t.Helper()
	blobs, err := blobstore.OpenFolder(dir)
	if err != nil {
		t.Fatal(err)
	}
	return blobs
}

func openedFiles(t *testing.T, cfg Config) *Store {
	t.Helper()
	s, err := New(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func storedResult(t *testing.T, s *Store, name, content string) file {
	t.Helper()
	f, err := s.Claim(t.Context(), file{Type: Output, Name: name}, file{})
	if err == nil {
		err = s.Put(t.Context(), f, "", "p", strings.NewReader(content), -1)
	}
	if err != nil {
		t.Fatal(err)
	}
	return f
}

func TestPinnedFilesAreNotEvicted(t *testing.T) {
	blobs := blobFolder(t, t.TempDir())
	var s *Store
	s = openedFiles(t, Config{Blobs: blobs, Limit: 10, EvictsAny: true, Pinned: func(f file) bool { return s.Has(f) && f.Name == "pinned" }})
	pinned, err := s.Upload(t.Context(), &comfy.Upload{FileRef: file{Type: Input, Name: "pinned"}, Content: strings.NewReader("123456")})
	if err != nil {
		t.Fatal(err)
	}
	first, second := storedResult(t, s, "a", "123"), storedResult(t, s, "b", "123")
	if !s.Has(pinned) || s.Has(first) || !s.Has(second) {
		t.Errorf("stored: %v", s.files)
	}
	large := file{Type: Input, Name: "large"}
	_, err = s.Upload(t.Context(), &comfy.Upload{FileRef: large, Content: strings.NewReader("12345")})
	if !errors.Is(err, blobstore.ErrFull) || !strings.Contains(err.Error(), "comfy.storage") {
		t.Errorf("an upload that does not fit beside the pinned file: %v", err)
	}
	if _, err := blobs.Get(t.Context(), s.key(large)); !errors.Is(err, blobstore.ErrNotFound) || len(s.taken) != 0 || !s.Has(second) {
		t.Errorf("the refused upload changed the store: %v, %v, %v", err, s.taken, s.files)
	}
	if result := storedResult(t, s, "c", "12345"); !s.Has(result) || !s.Has(pinned) {
		t.Error("a result must be stored even if that exceeds the limit")
	}
	if s = openedFiles(t, Config{Blobs: blobs, Limit: 1}); !s.Has(pinned) {
		t.Error("a restart evicted a file before the queue could pin it")
	}
}

func TestEvictedNamesAreNotAssignedAgain(t *testing.T) {
	cfg := Config{Blobs: blobFolder(t, t.TempDir()), Limit: 1, EvictsAny: true}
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

// TestUploadsOfOneName: uploads that come at once do not take each other's name.
func TestUploadsOfOneName(t *testing.T) {
	s, err := New(t.Context(), Config{Dir: t.TempDir(), Limit: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	const clients = 16
	var names [clients]file
	var g errgroup.Group
	meet := make(chan struct{})
	for i := range clients {
		g.Go(func() (err error) {
			<-meet
			names[i], err = s.Upload(t.Context(), &comfy.Upload{FileRef: file{Type: Input, Name: "cat.png"}, Content: strings.NewReader(fmt.Sprint("cat ", i))})
			return err
		})
	}
	close(meet)
	if err := g.Wait(); err != nil {
		t.Fatal(err)
	}
	for i, name := range names {
		got, err := blobstore.GetBytes(t.Context(), s.blobs, s.key(name))
		if want := fmt.Sprint("cat ", i); err != nil || string(got) != want {
			t.Errorf("%s has %q (%v), want %q", name.Name, got, err, want)
		}
	}
	if len(s.taken) != 0 {
		t.Errorf("%d names are still claimed", len(s.taken))
	}
}

func TestFileStoreIsBounded(t *testing.T) {
	dir := t.TempDir()
	s, err := New(t.Context(), Config{Dir: dir, Limit: 10, EvictsAny: true})
	if err != nil {
		t.Fatal(err)
	}
	put := func(name string, n int) error {
		return s.Put(t.Context(), file{Type: Output, Name: name}, "", "p", strings.NewReader(strings.Repeat("x", n)), -1)
	}
	if err := put("large", 11); !errors.Is(err, ErrTooLarge) {
		t.Errorf("a file larger than the limit: %v", err)
	}
	for _, name := range []string{"a", "b", "c"} {
		if err := put(name, 3); err != nil {
			t.Fatal(err)
		}
	}
	r, err := s.Open(t.Context(), file{Type: Output, Name: "a"}) // now b is the oldest
	if err != nil {
		t.Fatal(err)
	}
	r.Close()
	if err := put("d", 4); err != nil {
		t.Fatal(err)
	}
	left := func() (out []string) {
		entries, err := os.ReadDir(filepath.Join(dir, Output))
		if err != nil {
			t.Fatal(err)
		}
		for _, e := range entries {
			out = append(out, e.Name())
		}
		return out
	}
	if d := cmp.Diff([]string{"a", "c", "d"}, left()); d != "" {
		t.Error(d)
	}
	// The next process finds them and goes on counting.
	for name, content := range map[string]string{"output/a_00041_.png": "x", "temp/t.png": "x"} {
		if err := os.MkdirAll(filepath.Dir(filepath.Join(dir, name)), 0o700); err != nil {
			t.Fatal(err)
		}
		if err := os.WriteFile(filepath.Join(dir, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	if s, err = New(t.Context(), Config{Dir: dir, Limit: 100}); err != nil {
		t.Fatal(err)
	}
	if d := cmp.Diff([]string{"a", "a_00041_.png", "c", "d"}, left()); d != "" {
		t.Error(d)
	}
	if f, err := s.Claim(t.Context(), file{Type: Output, Name: "a_00001_.png"}, file{}); err != nil || f.Name != "a_00042_.png" {
		t.Errorf("%v %v", f, err)
	}
	if !s.Has(file{Type: Temp, Name: "t.png"}) {
		t.Error("a preview that the history names was lost")
	}
}

// TestClaimedNamesDiffer: whatever workers call their files, two have never one name.
func TestClaimedNamesDiffer(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		s := &Store{isIndexed: map[string]bool{Output: true}, taken: map[file]bool{}, series: map[string]series{}}
		seen := map[file]bool{}
		for _, name := range rapid.SliceOfN(rapid.SampledFrom([]string{"a_00001_.png", "a_00002_.png", "a_00003_.png", "b.png", "b (1).png", "c", "a_00001.mp4", "a_99999_.png"}), 1, 60).Draw(t, "names") {
			f, err := s.Claim(t.Context(), file{Type: Output, Name: name}, file{})
			if err != nil {
				t.Fatal(err)
			}
			if seen[f] {
				t.Fatalf("%v is given out twice", f)
			}
			seen[f] = true
			if f.Check() != nil {
				t.Fatalf("%v is no valid name", f)
			}
		}
	})
}

func TestEvictionStopsWhenItFreesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openedFiles(t, Config{Blobs: blobstore.NewMemory(), Limit: 1 << 20, EvictsAny: true})
		for range 10 {
			storedResult(t, s, "a_00001_.png", "12345")
		}
		require := func(when string, size int64, kept int) {
			t.Helper()
			err := s.RetryWhenFull(t.Context(), func() (int64, error) { return size, blobstore.ErrFull })
			if !errors.Is(err, blobstore.ErrFull) || len(s.files) != kept {
				t.Errorf("%s: %d files are kept, want %d; error %v", when, len(s.files), kept, err)
			}
		}
		require("more is missing than all files have", 51, 10)
		require("the store stays full", 5, 10-maxFutileEvictions)
		require("the next write", 5, 10-maxFutileEvictions)
		time.Sleep(evictionPause)
		require("after the pause", 5, 10-2*maxFutileEvictions)
		storedResult(t, s, "a_00001_.png", "12345")
		require("after a successful write", 5, 11-3*maxFutileEvictions)
	})
}

func TestBackupsCanVerifyStoredFiles(t *testing.T) {
	dir := t.TempDir()
	blobs := blobFolder(t, dir)
	s := openedFiles(t, Config{Blobs: blobs, Limit: 1 << 20})
	f := storedResult(t, s, "a.png", "right")
	if err := errors.Join(blobcheck.Verify(t.Context(), blobs, s.key(f)), blobcheck.Verify(t.Context(), blobs, s.recordKey(f))); err != nil {
		t.Error(err)
	}
	os.WriteFile(filepath.Join(dir, s.key(f)), []byte("wrong"), 0o600)
	if err := blobcheck.Verify(t.Context(), blobs, s.key(f)); !errors.Is(err, blobstore.ErrDamaged) {
		t.Errorf("a damaged file: %v", err)
	}
	if name, _ := blobcheck.FileName(s.key(f)); blobcheck.TombstonePrefix+name != s.tombstoneKey(f) {
		t.Errorf("the tombstone is %s", s.tombstoneKey(f))
	}
}

func BenchmarkOpen100000Files(b *testing.B) {
	dir := b.TempDir()
	if err := os.Mkdir(filepath.Join(dir, Output), 0o700); err != nil {
		b.Fatal(err)
	}
	for i := range 100_000 {
		if err := os.WriteFile(filepath.Join(dir, Output, fmt.Sprintf("a_%05d_.png", i)), nil, 0o600); err != nil {
			b.Fatal(err)
		}
	}
	for b.Loop() {
		if s, err := New(b.Context(), Config{Dir: dir}); err != nil || len(s.files) != 100_000 {
			b.Fatal(err)
		}
	}
}
