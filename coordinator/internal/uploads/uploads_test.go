// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package uploads

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"maps"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/internal/base/digestdir"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// fixture is a store for four files. Files have equal sizes, and are named by letters.
type fixture struct {
	*Store
	t     *testing.T
	size  int64
	inUse map[string]bool
}

func encode(name rune) (digest string, data []byte) {
	var b bytes.Buffer
	safetensors.Encode(&b, []safetensors.Data{safetensors.FromFloat32s("w", tensor.Shape{1}, []float32{float32(name)})}, nil)
	return fmt.Sprintf("%x", sha256.Sum256(b.Bytes())), b.Bytes()
}

func newFixture(t *testing.T, dir string) *fixture {
	_, data := encode('a')
	f := &fixture{t: t, size: int64(len(data)), inUse: map[string]bool{}}
	var err error
	f.Store, err = Open(Config{
		Dir: dir, Quota: 5 * f.size, InUse: func(context.Context) (map[string]bool, error) { return maps.Clone(f.inUse), nil },
		Budget: digestdir.Budget{Limit: 4 * f.size, ReadSpace: func(string) (_, _ int64, _ error) { return }},
	})
	if err != nil {
		t.Fatal(err)
	}
	return f
}

// send uploads files as the node pack does, and expects an error. It leaves the reservation open.
func (f *fixture) send(key Key, names string, want error) (sent string) {
	f.t.Helper()
	var digests, missing []string
	var err error
	for _, name := range names {
		digest, data := encode(name)
		digests = append(digests, digest)
		if missing, err = f.Reserve(f.t.Context(), key, int64(len(names))*f.size, digests); len(missing) > 0 {
			sent, err = sent+string(name), f.Put(f.t.Context(), key, digest, f.size, bytes.NewReader(data))
		}
		if err != nil {
			break
		}
	}
	if !errors.Is(err, want) {
		f.t.Fatalf("upload of %s: %v, want %v", names, err, want)
	}
	return sent
}

func (f *fixture) expectStored(names string) {
	f.t.Helper()
	for _, name := range names {
		if digest, _ := encode(name); !f.files.Has(digest) {
			f.t.Errorf("file %c is missing", name)
		}
	}
	if entries, _ := os.ReadDir(f.cfg.Dir); len(entries) != len(names) {
		f.t.Errorf("%d files, want %s", len(entries), names)
	}
}

var first, second = Key{"one", "u"}, Key{"two", "u"}

func TestEvictionSparesReservedAndDeployedFiles(t *testing.T) {
	f := newFixture(t, t.TempDir())
	f.send(first, "abc", nil)
	f.send(second, "de", digestdir.ErrFull)
	f.End(first)
	deployed, _ := encode('a')
	f.inUse[deployed] = true
	f.send(second, "defg", digestdir.ErrFull)
	f.expectStored("abc")
	f.send(second, "de", nil)
	f.expectStored("acde")
}

func TestRestartKeepsAFullStore(t *testing.T) {
	dir := t.TempDir()
	newFixture(t, dir).send(first, "abcd", nil)
	f := newFixture(t, dir)
	if sent := f.send(first, "abcd", nil); sent != "" {
		t.Errorf("sent %s again", sent)
	}
	truncated, _ := encode('b')
	os.Truncate(f.files.Path(truncated), f.size-1)
	f = newFixture(t, dir)
	deleted, _ := encode('c')
	os.Remove(f.files.Path(deleted))
	if sent := f.send(first, "abcd", nil); sent != "bc" {
		t.Errorf("sent %s, want the truncated and the deleted file", sent)
	}
}

func TestQuotaCountsOpenReservationsUntilTheyExpire(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f, next := newFixture(t, t.TempDir()), Key{first.Client, "v"}
		f.send(first, "abcdef", ErrQuota)
		f.send(first, "abc", nil)
		f.send(next, "def", ErrQuota)
		<-time.After(2 * expireAfter)
		f.send(next, "def", nil)
		f.expectStored("cdef")
	})
}

func TestFilesOfAReservationArriveAtOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, t.TempDir())
		a, _ := encode('a')
		b, data := encode('b')
		stalled, client := io.Pipe()
		f.Reserve(t.Context(), first, 4*f.size, []string{a})
		go f.Put(t.Context(), first, a, f.size, stalled)
		synctest.Wait()
		if _, err := f.Reserve(t.Context(), first, 4*f.size, []string{a, b}); err != nil {
			t.Errorf("the arriving file is counted twice: %v", err)
		}
		<-time.After(2 * expireAfter)
		if err := f.Put(t.Context(), first, b, f.size, bytes.NewReader(data)); err != nil {
			t.Errorf("the reservation expired while a file arrived: %v", err)
		}
		f.send(first, "a", nil) // the client repeats its stalled request
		client.Close()
		synctest.Wait()
		f.expectStored("ab")
	})
}

func TestQuotaCountsEveryArrivingCopyOfAFile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		f := newFixture(t, t.TempDir())
		f.cfg.Quota = 2 * f.size
		a, _ := encode('a')
		stalled, client := io.Pipe()
		defer client.Close()
		f.Reserve(t.Context(), first, f.size, []string{a})
		for range 2 {
			go f.Put(t.Context(), first, a, f.size, stalled)
			synctest.Wait()
		}
		f.send(first, "a", ErrQuota)
		f.End(first)
		f.send(Key{first.Client, "v"}, "b", ErrQuota)
		f.send(second, "cd", nil)
		client.Close()
		synctest.Wait()
		f.send(first, "ab", nil)
	})
}
