// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobstore

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"slices"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/google/go-cmp/cmp"
	"golang.org/x/sync/errgroup"
)

func TestFolderConforms(t *testing.T) {
	testConformance(t, 20, func(t *testing.T) Store { return openTestFolder(t, t.TempDir()) })
}

func TestMemoryConforms(t *testing.T) {
	testConformance(t, 20, func(*testing.T) Store { return NewMemory() })
}

func openTestFolder(t *testing.T, dir string) Store {
	t.Helper()
	s, err := OpenFolder(dir)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func mustPut(t *testing.T, s Store, key, content string) {
	t.Helper()
	if err := PutBytes(t.Context(), s, key, []byte(content)); err != nil {
		t.Fatal(err)
	}
}

func requireContent(t *testing.T, s Store, key, want string) {
	t.Helper()
	if got, err := GetBytes(t.Context(), s, key); err != nil || string(got) != want {
		t.Errorf("%s has %.40q (%v), want %.40q", key, got, err, want)
	}
}

func requireError(t *testing.T, err, want error, text string) {
	t.Helper()
	if !errors.Is(err, want) || !strings.Contains(err.Error(), text) {
		t.Errorf("got %v, want %q with %q", err, want, text)
	}
}

func listKeys(t *testing.T, s Store, prefix string) (keys []string) {
	t.Helper()
	err := s.List(t.Context(), prefix, func(info Info) error {
		if info.Modified.IsZero() {
			t.Errorf("%s has no modification time", info.Key)
		}
		keys = append(keys, fmt.Sprint(info.Key, "=", info.Size))
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	slices.Sort(keys)
	return keys
}

// testConformance checks the contract of Store. many is the number of blobs of its longest listing.
func testConformance(t *testing.T, many int, open func(*testing.T) Store) {
	t.Run("put, replace and delete", func(t *testing.T) {
		s := open(t)
		for _, key := range []string{"a", "files/output/b (1).png", "files/input/ü 猫+%41&#.png"} {
			for _, content := range []string{"first", "", "second"} {
				mustPut(t, s, key, content)
				requireContent(t, s, key, content)
			}
			if got := listKeys(t, s, ""); !slices.Equal(got, []string{key + "=6"}) {
				t.Errorf("listed %q", got)
			}
			if err := errors.Join(s.Delete(t.Context(), key), s.Delete(t.Context(), key)); err != nil {
				t.Error(err)
			}
			if _, err := s.Get(t.Context(), key); !errors.Is(err, ErrNotFound) || !errors.Is(err, fs.ErrNotExist) {
				t.Errorf("after Delete: %v", err)
			}
		}
	})
	t.Run("seek", func(t *testing.T) {
		s := open(t)
		mustPut(t, s, "a", "0123456789")
		r, err := s.Get(t.Context(), "a")
		if err != nil {
			t.Fatal(err)
		}
		defer r.Close()
		if err := iotest.TestReader(r, []byte("0123456789")); err != nil {
			t.Error(err)
		}
	})
	t.Run("large blob of unknown size", func(t *testing.T) {
		s, content := open(t), bytes.Repeat([]byte(rand.Text()), 700_000) // a bucket buffers it in a file
		if err := s.Put(t.Context(), "large", bytes.NewBuffer(content), -1); err != nil {
			t.Fatal(err)
		}
		requireContent(t, s, "large", string(content))
	})
	t.Run("a failed put changes nothing", func(t *testing.T) {
		s := open(t)
		mustPut(t, s, "a/b", "old")
		cancelled, cancel := context.WithCancel(t.Context())
		cancel()
		for _, key := range []string{"a/b", "a/c/d"} {
			err := s.Put(t.Context(), key, io.MultiReader(strings.NewReader("ne"), iotest.ErrReader(io.ErrClosedPipe)), -1)
			if !errors.Is(err, io.ErrClosedPipe) || errors.Is(err, ErrUnreachable) {
				t.Errorf("failing source: %v", err)
			}
			for _, size := range []int64{2, 4} {
				if s.Put(t.Context(), key, strings.NewReader("new"), size) == nil {
					t.Errorf("3 bytes were accepted as %d", size)
				}
			}
			if err := PutBytes(cancelled, s, key, []byte("new")); !errors.Is(err, context.Canceled) {
				t.Errorf("cancelled Put: %v", err)
			}
		}
		if err := s.List(cancelled, "", func(Info) error { return nil }); !errors.Is(err, context.Canceled) {
			t.Errorf("cancelled List: %v", err)
		}
		requireContent(t, s, "a/b", "old")
		if got := listKeys(t, s, ""); len(got) != 1 {
			t.Errorf("listed %q", got)
		}
	})
	t.Run("bad keys", func(t *testing.T) {
		s := open(t)
		for _, key := range []string{"", ".", "..", "../a", "a/../b", "user/../b", "/a", "a/", "a//b", `a\b`, "c:a", "a\x00", "a" + partialSuffix, strings.Repeat("a", 256)} {
			_, getErr := s.Get(t.Context(), key)
			for _, err := range []error{getErr, PutBytes(t.Context(), s, key, nil), s.Delete(t.Context(), key)} {
				requireError(t, err, ErrBadKey, "")
			}
		}
		requireError(t, s.List(t.Context(), "../", nil), ErrBadKey, "")
	})
	t.Run("list", func(t *testing.T) {
		s := open(t)
		for _, key := range []string{"a/b/c", "a/bc", "a/d", "ab"} {
			mustPut(t, s, key, "x")
		}
		for prefix, want := range map[string][]string{"a/": {"a/b/c=1", "a/bc=1", "a/d=1"}, "a/b": {"a/b/c=1", "a/bc=1"}, "a/b/": {"a/b/c=1"}, "none/": nil} {
			if d := cmp.Diff(want, listKeys(t, s, prefix)); d != "" {
				t.Errorf("prefix %q: %s", prefix, d)
			}
		}
		requireError(t, s.List(t.Context(), "", func(Info) error { return io.EOF }), io.EOF, "")
	})
	t.Run("concurrent puts, and deletes during a listing", func(t *testing.T) {
		s := open(t)
		var g errgroup.Group
		g.SetLimit(8)
		for i := range many {
			g.Go(func() error { return PutBytes(t.Context(), s, fmt.Sprintf("many/%d/%d", i%3, i), []byte("x")) })
		}
		if err := g.Wait(); err != nil {
			t.Fatal(err)
		}
		deleted := 0
		err := s.List(t.Context(), "many/", func(info Info) error {
			deleted++
			return s.Delete(t.Context(), info.Key)
		})
		if left := listKeys(t, s, ""); err != nil || deleted != many || left != nil {
			t.Errorf("deleted %d of %d (%v), left %q", deleted, many, err, left)
		}
	})
}
