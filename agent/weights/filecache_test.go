// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"runtime"
	"testing"
	"time"

	"github.com/zeebo/blake3"

	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/model/checkpoint"
)

// sumsOf cuts bytes into pieces of a megabyte.
func sumsOf(data []byte) *content.Sums {
	s := &content.Sums{Sizes: []int64{int64(len(data))}}
	for at := 0; at < len(data); at += 1 << 20 {
		p := data[at:min(len(data), at+1<<20)]
		s.Pieces = append(s.Pieces, content.Piece{Offset: int64(at), Size: int64(len(p)), Digest: blake3.Sum256(p)})
	}
	return s
}

func shelve(t *testing.T, s *Shelf, model string, data []byte, pieces ...int) *cacheEntry {
	t.Helper()
	x, err := s.openEntry(model, []string{model + ".safetensors"}, sumsOf(data), nil)
	if err != nil {
		t.Fatal(err)
	}
	for _, i := range pieces {
		p := x.sums.Pieces[i]
		if !x.write(i, data[p.Offset:p.Offset+p.Size]) {
			t.Fatalf("piece %d of %s is not kept: %v", i, model, x.writeError())
		}
	}
	x.wg.Wait() // the first piece is flushed beside the test, which reaches into the copy
	return x
}

func end(t *testing.T, x *cacheEntry) {
	t.Helper()
	if err := x.close(); err != nil {
		t.Fatal(err)
	}
}

// TestShelf: pieces outlive the process; one that the disk has lost is not used; a whole
// copy gets its name.
func TestShelf(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30}
	data := bytes.Repeat([]byte("weights!"), 5<<17+3)
	x := shelve(t, s, "m", data, 0, 2, 3)
	path := x.path(0)
	end(t, x)
	f, err := os.OpenFile(path, os.O_RDWR, 0)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := f.WriteAt(make([]byte, 9), 2<<20+77); err != nil {
		t.Fatal(err)
	}
	if err := f.Close(); err != nil {
		t.Fatal(err)
	}
	x = shelve(t, s, "m", data)
	got := make([]byte, 100)
	if !x.read(got, 3, 3<<20+5) || !bytes.Equal(got, data[3<<20+5:][:100]) {
		t.Error("a piece of an earlier process is not read")
	}
	if x.has(1) || x.read(got, 1, 1<<20) || x.read(got, 2, 2<<20) || x.has(2) {
		t.Error("a piece is read that is not there")
	}
	end(t, x)
	x = shelve(t, s, "m", data, 0, 1, 2, 3, 4, 5)
	end(t, x)
	if got, err := os.ReadFile(filepath.Join(x.dir, "m.safetensors")); err != nil || !bytes.Equal(got, data) {
		t.Errorf("the whole copy has %d bytes, %v", len(got), err)
	}
}

// TestShelfUnreadable: a piece that the disk does not give back is not there, and the disk
// gets no more.
func TestShelfUnreadable(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30}
	data := bytes.Repeat([]byte("weights!"), 2<<17)
	x := shelve(t, s, "m", data, 0, 1)
	if err := os.Truncate(x.path(0), 1<<20); err != nil {
		t.Fatal(err)
	}
	got := make([]byte, 100)
	if !x.read(got, 0, 5) || x.read(got, 1, 1<<20) || x.has(1) {
		t.Error("a piece is there that cannot be read")
	}
	if x.write(1, data[1<<20:]) || x.writeError() == nil {
		t.Error("the disk gets the piece again")
	}
	end(t, x)
}

// TestShelfShared: who opens a copy that another reads has its pieces, and it gets its name
// when one lets it go, or, where no open file gets one, both.
func TestShelfShared(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30}
	data := bytes.Repeat([]byte("weights!"), 2<<17)
	x, y := shelve(t, s, "m", data, 0), shelve(t, s, "m", data, 1)
	got := make([]byte, 100)
	if !y.read(got, 0, 5) || !bytes.Equal(got, data[5:105]) || !x.has(1) {
		t.Error("a piece is not there that the other one has kept")
	}
	named := filepath.Join(x.dir, "m.safetensors")
	end(t, x)
	if _, err := os.Stat(named); err != nil && runtime.GOOS != "windows" {
		t.Error(err)
	}
	if !y.read(got, 1, 1<<20) {
		t.Error("a copy is closed while it is read")
	}
	end(t, y)
	if _, err := os.Stat(named); err != nil {
		t.Error(err)
	}
}

// TestShelfFailed: a copy that the disk may not have gets no name, although the disk says at
// the next try that nothing is left to write; the next process brings it anew.
func TestShelfFailed(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30}
	data := bytes.Repeat([]byte("weights!"), 2<<17)
	x, y := shelve(t, s, "m", data, 0), shelve(t, s, "m", data, 1)
	good := x.files[0]
	bad, err := os.Open(good.Name())
	if err != nil {
		t.Fatal(err)
	}
	if err := bad.Close(); err != nil {
		t.Fatal(err)
	}
	x.files[0] = bad
	end(t, x)
	x.files[0] = good
	if err := y.close(); err == nil {
		t.Error("nobody hears that the disk did not take a copy")
	}
	if _, err := os.Stat(filepath.Join(x.dir, "m.safetensors")); err == nil {
		t.Error("a copy has its name that may not be on the disk")
	}
	if x = shelve(t, s, "m", data); x.has(0) || x.has(1) {
		t.Error("a piece is there that may not be on the disk")
	}
	end(t, x)
}

// TestShelfWaits: who reads a copy does not wait for what the disk is given meanwhile.
func TestShelfWaits(t *testing.T) {
	var x *cacheEntry
	told := false
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30, Whole: func(checkpoint.Stamp, *content.Content) error {
		if told = x.mu.TryLock(); told {
			x.mu.Unlock()
		}
		return nil
	}}
	data := bytes.Repeat([]byte("weights!"), 2<<17)
	x = shelve(t, s, "m", data, 0, 1)
	x.known = &content.Content{}
	end(t, x)
	if !told {
		t.Error("the copy cannot be read while what it holds is written")
	}
}

// TestShelfDamaged: a copy that holds something else than what came is no checkpoint any
// more, and what differs is brought again, also where somebody reads it meanwhile.
func TestShelfDamaged(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: 1 << 30}
	data := bytes.Repeat([]byte("weights!"), 2<<17)
	other := sumsOf(data[1:]).ID()
	for _, inUse := range []bool{false, true} {
		x := shelve(t, s, "m", data, 0, 1)
		end(t, x)
		if inUse {
			x = shelve(t, s, "m", data)
		}
		path := filepath.Join(x.dir, "m.safetensors")
		if err := s.Check(path, "m", x.sums.ID()); err != nil {
			t.Fatal(err)
		}
		f, err := os.OpenFile(path, os.O_RDWR, 0)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := f.WriteAt(make([]byte, 9), 1<<20+77); err != nil {
			t.Fatal(err)
		}
		if err := f.Close(); err != nil {
			t.Fatal(err)
		}
		if inUse {
			err = s.Check(path, "new", "")
		} else {
			err = s.Check(path, "", other)
		}
		if d, ok := errors.AsType[*DamagedError](err); !ok || d.Model != "m" {
			t.Fatalf("in use %v: the copy is %v", inUse, err)
		}
		if _, err := os.Stat(path); err == nil {
			t.Error("a damaged copy is a checkpoint")
		}
		if !inUse {
			x = shelve(t, s, "m", data)
		}
		got := make([]byte, 100)
		if !x.read(got, 0, 5) || !bytes.Equal(got, data[5:105]) || x.read(got, 1, 1<<20) || x.has(1) {
			t.Error("what is sound is not there, or what is not is")
		}
		if !x.write(1, data[1<<20:]) {
			t.Fatal(x.writeError())
		}
		end(t, x)
		if got, err := os.ReadFile(path); err != nil || !bytes.Equal(got, data) {
			t.Errorf("the copy has %d bytes again, %v", len(got), err)
		}
	}
	if err := s.Check(filepath.Join(t.TempDir(), "m.safetensors"), "new", other); err != nil {
		t.Errorf("a file that is no copy: %v", err)
	}
}

// TestShelfRoom: the copy that was not used for the longest time goes first, one that
// is wanted or open never.
func TestShelfRoom(t *testing.T) {
	s := &Shelf{Dir: t.TempDir(), Limit: 13 << 20, Wanted: func(model string) bool { return model == "a" }}
	dirs := map[string]string{}
	data := func(name string) []byte { return bytes.Repeat([]byte(name), 4<<20) }
	for i, name := range []string{"a", "b", "c"} {
		x := shelve(t, s, name, data(name), 0, 1, 2, 3)
		end(t, x)
		dirs[name] = x.dir
		files, err := os.ReadDir(x.dir)
		if err != nil {
			t.Fatal(err)
		}
		at := time.Now().Add(time.Duration(i-10) * time.Hour)
		for _, f := range files {
			if err := os.Chtimes(filepath.Join(x.dir, f.Name()), at, at); err != nil {
				t.Fatal(err)
			}
		}
	}
	s.Use(filepath.Join(dirs["b"], "b.safetensors"))
	x := shelve(t, s, "d", data("d"), 0, 1, 2, 3)
	for name, want := range map[string]bool{"a": true, "b": true, "c": false} {
		if _, err := os.Stat(dirs[name]); (err == nil) != want {
			t.Errorf("%s is there: %v, want %v", name, err == nil, want)
		}
	}
	end(t, x)
	s.Limit = 1 << 20
	if x, err := s.openEntry("e", []string{"e.safetensors"}, sumsOf(data("e")), nil); err != nil || x.write(0, data("e")[:1<<20]) || x.writeError() == nil {
		t.Errorf("a piece is kept beyond the limit, %v", err)
	}
}
