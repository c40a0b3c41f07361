// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"bytes"
	"context"
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/distorch/distorch/agent/content"
)

func TestMakeSpaceEvictsOnlyIfTheCopyThenFits(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30, Free: func(string) (int64, error) { return 10 << 20, nil }}
	for _, name := range []string{"a", "b"} {
		end(t, shelve(t, s, name, bytes.Repeat([]byte(name), 3<<20), 0, 1, 2))
	}
	isKept := func(model string) bool { return model == "a" }
	if evicted, err := s.MakeSpace("new", 5<<20, isKept); evicted || err == nil || !strings.Contains(err.Error(), "the disk has 10 MB left") || len(s.List()) != 2 {
		t.Errorf("a copy that cannot fit: %v, and %v remain", err, s.List())
	}
	if evicted, err := s.MakeSpace("new", 2<<20, isKept); !evicted || err != nil || len(s.List()) != 1 || s.List()[0].Model != "a" {
		t.Errorf("a copy that fits without b: %v, and %v remain", err, s.List())
	}
}

func TestTrimEvictsOnlyIdleCopiesAndNoMoreThanNeeded(t *testing.T) {
	const minFree = 100 << 20
	free := int64(1 << 30)
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30, MinFree: func(string) int64 { return minFree }}
	s.Free = func(string) (int64, error) { return free, nil }
	for _, name := range []string{"a", "b", "kept"} {
		end(t, shelve(t, s, name, bytes.Repeat([]byte(name[:1]), 2<<20), 0, 1))
	}
	defer end(t, shelve(t, s, "open", bytes.Repeat([]byte("o"), 2<<20), 0))
	for _, step := range []struct {
		free, limit int64
		remaining   int
	}{{minFree, 1 << 30, 4}, {minFree - 1, 1 << 30, 3}, {1 << 30, 1, 2}, {0, 1, 2}} {
		free = step.free
		s.Limit = step.limit
		if _, err := s.trim(func(model string) bool { return model == "kept" }); err != nil || len(s.List()) != step.remaining {
			t.Errorf("%+v: %v, and %v remain", step, err, s.List())
		}
	}
}

func TestListCountsPiecesOfOpenCopy(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30}
	x := shelve(t, s, "m", bytes.Repeat([]byte("m"), 3<<20), 0, 1)
	defer end(t, x)
	if c := s.List()[0]; !c.IsOpen || c.CopiedBytes != 2<<20 {
		t.Errorf("with two of three pieces, the copy is %+v", c)
	}
}

func TestDiskFillsDuringBackgroundCopy(t *testing.T) {
	path := files(t, t.TempDir())
	known, _, err := content.Hash(t.Context(), path, content.Options{})
	if err != nil {
		t.Fatal(err)
	}
	var free atomic.Int64
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30, Free: func(string) (int64, error) { return free.Load(), nil }}
	peers := []Peer{giving(t, "den", path, known, new(atomic.Int32))}
	cfg := Config{Transport: host(t), Shelf: s, Background: &Background{IsBusy: func() bool { return false }}}
	for _, fits := range []bool{false, true} {
		free.Store(100 << 20)
		c, f, err := Open(t.Context(), cfg, Want{Model: "m", Sums: known.Sums.ID(), Peers: func(context.Context) ([]Peer, error) { return peers, nil }})
		if err != nil {
			t.Fatal(err)
		}
		if !fits {
			free.Store(0)
		}
		if err := c.Fetch(); (err == nil) != fits || !fits && !strings.Contains(err.Error(), "the disk has 0 MB left") {
			t.Errorf("fits %v: %v", fits, err)
		}
		if s.Delete("m") == nil {
			t.Error("an open copy was deleted")
		}
		if err := f.Close(); err != nil || s.List()[0].IsComplete != fits {
			t.Errorf("fits %v: the cache has %+v, %v", fits, s.List(), err)
		}
	}
}

func TestCopyOfSparseFileIsSparse(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30}
	data := make([]byte, 4<<20)
	data[5], data[1<<20-1], data[2<<20+holeBytes] = 1, 2, 3
	x := shelve(t, s, "m", data, 0, 1)
	if _, err := x.files[0].WriteAt([]byte("left by a crash"), 3<<20+9); err != nil {
		t.Fatal(err)
	}
	end(t, x)
	end(t, shelve(t, s, "m", data, 0, 1, 2, 3))
	if got, err := os.ReadFile(x.finalPath(0)); err != nil || !bytes.Equal(got, data) {
		t.Errorf("the copy differs: %v", err)
	}
	// Other systems fill small holes.
	if c := s.List()[0]; !c.IsComplete || runtime.GOOS == "linux" && c.DiskBytes > 1<<20 {
		t.Errorf("the copy is %+v", c)
	}
}

func TestUsersFilesAreNeverDeleted(t *testing.T) {
	isKept := func(string) bool { return false }
	for name, deleteCopy := range map[string]func(s *Shelf, path string) error{
		"MakeSpace": func(s *Shelf, _ string) error { _, err := s.MakeSpace("new", 1<<20, isKept); return err },
		"trim":      func(s *Shelf, _ string) error { s.Limit = 0; _, err := s.trim(isKept); return err },
		"Delete":    func(s *Shelf, _ string) error { return errors.Join(s.Delete("flux"), s.Delete("m")) },
		"DeleteAll": func(s *Shelf, _ string) error { return s.DeleteAll() },
		"Remove":    func(s *Shelf, path string) error { return s.Remove(path) },
	} {
		s := &Shelf{Dir: t.TempDir(), Limit: marginBytes + 1<<20, MinFree: func(string) int64 { return 0 }}
		s.Free = func(string) (int64, error) { return 1 << 30, nil }
		x := shelve(t, s, "m", bytes.Repeat([]byte("m"), 1<<20), 0)
		end(t, x)
		folders := []string{filepath.Join(s.Dir, "flux"), filepath.Join(s.Dir, strings.Repeat("0", dirNameDigits)), x.dir}
		for _, dir := range folders {
			if err := errors.Join(os.MkdirAll(dir, 0o700), os.WriteFile(filepath.Join(dir, "a.safetensors"), []byte("own"), 0o600)); err != nil {
				t.Fatal(err)
			}
		}
		if err := deleteCopy(s, x.finalPath(0)); err != nil || len(s.List()) > 0 {
			t.Errorf("%s: error %v, listed %v", name, err, s.List())
		}
		for _, dir := range folders {
			if files, err := os.ReadDir(dir); err != nil || len(files) != 1 || files[0].Name() != "a.safetensors" {
				t.Errorf("%s: %s has %v, %v", name, dir, files, err)
			}
		}
	}
}
