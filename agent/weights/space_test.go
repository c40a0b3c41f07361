// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"bytes"
	"context"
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

func TestUsersFolderIsNeverDeleted(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: marginBytes}
	own := filepath.Join(s.Dir, "flux", "own.safetensors")
	if err := os.Mkdir(filepath.Dir(own), 0o700); err != nil {
		t.Fatal(err)
	}
	if err := os.WriteFile(own, bytes.Repeat([]byte("a"), 1<<20), 0o600); err != nil {
		t.Fatal(err)
	}
	if evicted, err := s.MakeSpace("new", 0, func(string) bool { return false }); evicted || err != nil || len(s.List()) > 0 {
		t.Errorf("evicted %v, error %v, listed %v", evicted, err, s.List())
	}
	if err := s.Delete("flux"); err != nil {
		t.Error(err)
	}
	if _, err := os.Stat(own); err != nil {
		t.Error(err)
	}
}
