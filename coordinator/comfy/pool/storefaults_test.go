// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"io"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/farm/blobcheck"
	"github.com/distorch/distorch/internal/farm/blobstore"
	"github.com/distorch/distorch/internal/testing/comfyworker"
)

// failingCat is a store in which reads of cat.png fail after a delay, while isBroken is set.
type failingCat struct {
	blobstore.Store
	delay    time.Duration
	isBroken atomic.Bool
}

func (s *failingCat) Get(ctx context.Context, key string) (io.ReadSeekCloser, error) {
	if key != "files/input/cat.png" || !s.isBroken.Load() {
		return s.Store.Get(ctx, key)
	}
	select {
	case <-time.After(s.delay):
		return nil, errors.New("500 InternalError")
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// stallSink keeps the last reason for a wait.
type stallSink struct {
	heard
	reason atomic.Value
}

func (s *stallSink) ReportStall(err error) {
	if err != nil {
		s.reason.Store(err.Error())
	}
}

func startWithBrokenCat(t *testing.T, delay time.Duration) (*Pool, *failingCat) {
	blobs := &failingCat{Store: blobstore.NewMemory(), delay: delay}
	p := started(t, Config{Blobs: blobs}, scripted(t, comfyworker.Config{}))
	uploaded(t, p, catFile, false, "cat")
	blobs.isBroken.Store(true)
	return p, blobs
}

func TestFailingInputReleasesTheWorker(t *testing.T) {
	for delay, wantReason := range map[time.Duration]string{0: "500 InternalError", 2 * slowOpen: "has not sent the input file input/cat.png"} {
		simulate(t, func(t *testing.T) {
			p, blobs := startWithBrokenCat(t, delay)
			began, sink := time.Now(), &stallSink{}
			for range 20 {
				l, err := p.Reserve(boundCopy(t, p, "a"))
				if err != nil {
					t.Fatal(err)
				}
				err = l.Run(testContext(t), sink)
				if l.Release(); failureType(err) != "InputLost" || !strings.Contains(err.Error(), "500 InternalError") {
					t.Fatalf("delay %v: %v", delay, err)
				}
			}
			if reason, _ := sink.reason.Load().(string); !strings.Contains(reason, wantReason) || time.Since(began) > delay+maxStoreFailures*storeRetry {
				t.Errorf("delay %v: 20 prompts held the worker for %v, with the reason %q", delay, time.Since(began), reason)
			}
			if _, _, err := ran(t, p, prompted(t, "other", basic)); err != nil {
				t.Error(err)
			}
			blobs.isBroken.Store(false)
			time.Sleep(failureMemory)
			if _, _, err := ran(t, p, boundCopy(t, p, "a")); err != nil {
				t.Errorf("after the object has recovered: %v", err)
			}
		})
	}
}

func TestInterruptEndsTheWaitForAnInput(t *testing.T) {
	simulate(t, func(t *testing.T) {
		p, _ := startWithBrokenCat(t, time.Hour)
		l, err := p.Reserve(boundCopy(t, p, "a"))
		if err != nil {
			t.Fatal(err)
		}
		defer l.Release()
		time.AfterFunc(time.Second, l.Interrupt)
		if err := runOf(t, l, &heard{}); !errors.Is(err, comfy.ErrInterrupted) {
			t.Errorf("got %v", err)
		}
	})
}

func TestEvictionStopsWhenItFreesNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openedFiles(t, Config{Blobs: blobstore.NewMemory(), Storage: 1 << 20})
		for range 10 {
			storedResult(t, s, "a_00001_.png", "12345")
		}
		require := func(when string, size int64, kept int) {
			t.Helper()
			err := s.retryWhenFull(t.Context(), func() (int64, error) { return size, blobstore.ErrFull })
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
	s := openedFiles(t, Config{Blobs: blobs, Storage: 1 << 20})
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
