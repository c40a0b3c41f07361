// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filecache

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

func open(t *testing.T, dir string, limit int64) *Cache {
	t.Helper()
	c, err := Open(Config{Dir: dir, Limit: limit, Temp: "*.part", Owns: func(name string) bool { return !strings.HasPrefix(name, "other") }})
	if err != nil {
		t.Fatal(err)
	}
	return c
}

func put(c *Cache, name string, bytes, reserve int64) error {
	return c.Put(name, reserve, func(w io.Writer) error {
		_, err := w.Write(make([]byte, bytes))
		return err
	}, func(*os.File, int64, string) error { return nil })
}

func wantNames(t *testing.T, c *Cache, want ...string) {
	t.Helper()
	if got := slices.Sorted(slices.Values(c.Names())); !slices.Equal(got, want) {
		t.Errorf("the cache holds %q, want %q", got, want)
	}
}

func TestEvictsLeastRecentlyUsed(t *testing.T) {
	for _, reserve := range []int64{0, 3} {
		c := open(t, t.TempDir(), 9)
		if err := errors.Join(put(c, "a", 3, reserve), put(c, "b", 3, reserve), put(c, "c", 3, reserve)); err != nil {
			t.Fatal(err)
		}
		c.Use("a", 0)
		release := c.Pin("b")
		if err := put(c, "d", 3, reserve); err != nil {
			t.Fatal(err)
		}
		wantNames(t, c, "a", "b", "d")
		if err := put(c, "large", 7, 7); !errors.Is(err, ErrFull) {
			t.Errorf("beside a pinned file: got %v, want ErrFull", err)
		}
		release()
		if err := put(c, "large", 7, 7); err != nil || c.Bytes() != 7 {
			t.Errorf("after the release: %v, with %d bytes in use", err, c.Bytes())
		}
	}
}

func TestOpenLeavesOtherFilesAlone(t *testing.T) {
	dir := t.TempDir()
	remains := map[string]bool{"sub/a": false, "sub/b.part": false, "other.txt": true, "others/c.part": true}
	for name := range remains {
		path := filepath.Join(dir, name)
		if err := errors.Join(os.MkdirAll(filepath.Dir(path), 0o700), os.WriteFile(path, []byte("xx"), 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	wantNames(t, open(t, dir, 2), "sub/a")
	wantNames(t, open(t, dir, 1))
	for name, want := range remains {
		if _, err := os.Stat(filepath.Join(dir, name)); (err == nil) != want {
			t.Errorf("%s: %v, want it to remain: %v", name, err, want)
		}
	}
}

func TestForgetsRemovedFiles(t *testing.T) {
	c := open(t, t.TempDir(), 9)
	if err := errors.Join(put(c, "a", 3, 3), put(c, "b", 3, 3), os.Remove(c.Path("a")), os.Remove(c.Path("b"))); err != nil {
		t.Fatal(err)
	}
	_, used := c.Use("a", 0)
	if _, err := c.Digest("b"); used || !errors.Is(err, fs.ErrNotExist) || c.Bytes() != 0 {
		t.Errorf("used %v, digest error %v, %d bytes in use", used, err, c.Bytes())
	}
}
