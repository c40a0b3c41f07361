// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/backoff"
)

const (
	// slowOpen is how long the blob store may take to open an input before the queue reports the wait.
	slowOpen = 5 * time.Second
	// failureMemory is how long a read error of an input counts against later reads.
	failureMemory = 10 * time.Second
)

// errKeepsFailing marks the read error of an input that is not worth another attempt.
var errKeepsFailing = errors.New("the blob store cannot read it")

// inputFailures is a circuit breaker for each input that the blob store fails to read while it serves other
// blobs. Without it, every prompt of a batch would hold a worker for the same retries and timeouts.
type inputFailures struct {
	mu     sync.Mutex
	byFile map[comfy.StoredFile]inputFailure
}

type inputFailure struct {
	err   error
	count int
	last  time.Time
}

// check returns an error that matches errKeepsFailing if f has failed maxStoreFailures times recently.
func (b *inputFailures) check(f comfy.StoredFile) error {
	b.mu.Lock()
	defer b.mu.Unlock()
	if known := b.byFile[f]; known.count >= maxStoreFailures && time.Since(known.last) < failureMemory {
		return fmt.Errorf("%w: %w", errKeepsFailing, known.err)
	}
	return nil
}

// record counts a failed read, and returns the error for its caller. A slow failure is not repeated.
func (b *inputFailures) record(ctx context.Context, f comfy.StoredFile, err error, isSlow bool) error {
	if ctx.Err() != nil || filestore.IsLost(err) || errors.Is(err, blobstore.ErrUnreachable) {
		return storeError{err}
	}
	b.mu.Lock()
	maps.DeleteFunc(b.byFile, func(_ comfy.StoredFile, old inputFailure) bool { return time.Since(old.last) >= failureMemory })
	failure := inputFailure{err: err, count: b.byFile[f].count + 1, last: time.Now()}
	if isSlow {
		failure.count = maxStoreFailures
	}
	if b.byFile == nil {
		b.byFile = map[comfy.StoredFile]inputFailure{}
	}
	b.byFile[f] = failure
	b.mu.Unlock()
	if final := b.check(f); final != nil {
		err = final
	}
	return storeError{err}
}

// openInput opens a bound file for a transfer. It reports a slow blob store to the sink, and calls cancel,
// which must end ctx, if an interrupt comes during the wait.
func (c copier) openInput(ctx context.Context, cancel context.CancelCauseFunc, f comfy.StoredFile) (io.ReadSeekCloser, error) {
	failures := &c.pool.inputFailures
	if err := failures.check(f); err != nil {
		return nil, storeError{err}
	}
	waiting, endWait := context.WithCancel(ctx)
	var watch sync.WaitGroup
	isSlow := false
	watch.Go(func() {
		if isSlow = backoff.Sleep(waiting, slowOpen); isSlow {
			c.reportStall(fmt.Errorf("%s has not sent the input file %s yet", c.pool.store, filestore.PathOf(f.File)))
		}
	})
	watch.Go(func() {
		select {
		case <-c.halted:
			if backoff.Sleep(waiting, c.pool.cfg.Halt) {
				cancel(comfy.ErrInterrupted)
			}
		case <-waiting.Done():
		}
	})
	content, err := c.pool.store.OpenBound(ctx, f)
	endWait()
	watch.Wait()
	switch {
	case err == nil:
		c.reportStall(nil)
		return content, nil
	case errors.Is(context.Cause(ctx), comfy.ErrInterrupted):
		return nil, comfy.ErrInterrupted
	}
	return nil, failures.record(ctx, f, err, isSlow)
}

// reportStall passes the reason of a wait for the blob store to the run, if there is one. A nil error ends the wait.
func (c copier) reportStall(err error) {
	if c.sink != nil {
		c.sink.ReportStall(err)
	}
}
