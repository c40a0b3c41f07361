// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package spool

import (
	"errors"
	"os"
	"path/filepath"
	"testing"
	"testing/synctest"
)

func open(t *testing.T, dir string, limit int64) *Store {
	t.Helper()
	s, err := Open(dir, limit)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func create(t *testing.T, s *Store, size int64) *Buffer {
	t.Helper()
	b, err := s.Create(size)
	if err != nil {
		t.Fatal(err)
	}
	return b
}

func TestRequestsAndResultsShareBudget(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := open(t, t.TempDir(), 400)
		first := create(t, s, 60)
		if s.Reserve(341) || !s.Reserve(330) {
			t.Fatal("requests must get exactly the memory that results leave")
		}
		second := create(t, s, 20) // within the results' quarter, but not within the budget
		s.Release(330)
		third, fourth := create(t, s, 41), create(t, s, 40)
		if got := s.Usage(); got != (Usage{Memory: 100, Disk: 61}) {
			t.Errorf("usage %+v", got)
		}
		for _, b := range []*Buffer{first, second, third, fourth} {
			b.Close()
		}
		synctest.Wait()
		if got := s.Usage(); got != (Usage{}) || !s.Reserve(400) {
			t.Errorf("usage %+v after all buffers were closed", got)
		}
	})
}

func TestFileLivesUntilLastClose(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		dir := t.TempDir()
		if err := os.WriteFile(filepath.Join(dir, "result-of-a-killed-process"), nil, 0o600); err != nil {
			t.Fatal(err)
		}
		b := create(t, open(t, dir, 0), 4)
		for _, at := range []int64{2, 0} {
			if err := b.Fill(at, 2, func(dst []byte) error { copy(dst, "abcd"[at:]); return nil }); err != nil {
				t.Fatal(err)
			}
		}
		if b.Fill(3, 2, nil) == nil {
			t.Error("a write past the end was accepted")
		}
		b.Retain()
		b.Close()
		synctest.Wait()
		got := make([]byte, 4)
		if _, err := b.ReaderAt().ReadAt(got, 0); err != nil || string(got) != "abcd" {
			t.Errorf("read %q, error %v", got, err)
		}
		b.Close()
		synctest.Wait()
		if left, err := os.ReadDir(dir); err != nil || len(left) > 0 {
			t.Errorf("files %v remain, error %v", left, err)
		}
	})
}

func TestResultsCannotFillDisk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := open(t, t.TempDir(), 0)
		s.diskSpace = func(string) (int64, int64, error) { return diskReserve + 100, 1 << 40, nil }
		first := create(t, s, 70)
		_, err := s.Create(70)
		if _, ok := errors.AsType[*DiskError](err); !ok {
			t.Errorf("a second file got the space that the first still needs: %v", err)
		}
		first.Close()
		create(t, s, 100).Close()
	})
}
