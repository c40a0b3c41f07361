// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/test/support/comfyworker"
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
			if reason, _ := sink.reason.Load().(string); !strings.Contains(reason, wantReason) || time.Since(began) > delay+maxStoreFailures*filestore.RetryInterval {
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
