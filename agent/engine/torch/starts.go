// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"context"
	"errors"
	"fmt"
)

// workerStart is the start of a worker that no caller has received yet.
type workerStart struct {
	cancel context.CancelFunc
	done   chan struct{} // closed when worker or err is set
	worker *worker
	err    error
}

func (s *workerStart) isDone() bool {
	select {
	case <-s.done:
		return true
	default:
		return false
	}
}

// awaitStart returns a new worker. If ctx is cancelled, the start continues, and the next call returns that worker.
// A cancelled load would otherwise repeat the import of PyTorch. A deadline of ctx ends the worker. The caller holds
// e.mu.
func (e *Engine) awaitStart(ctx context.Context, visible string) (*worker, error) {
	if s := e.starts[visible]; s != nil && s.isDone() && (s.err != nil || s.worker.lost() != nil) {
		e.abortStart(visible)
	}
	s := e.starts[visible]
	if s == nil {
		s = e.beginStart(ctx, visible)
	}
	select {
	case <-s.done:
	case <-ctx.Done():
		if errors.Is(ctx.Err(), context.Canceled) {
			return nil, fmt.Errorf("wait for the torch worker: %w", context.Cause(ctx))
		}
	}
	s.cancel()
	<-s.done
	delete(e.starts, visible)
	return s.worker, s.err
}

// beginStart starts a worker in the background. The caller holds e.mu.
func (e *Engine) beginStart(ctx context.Context, visible string) *workerStart {
	ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
	s := &workerStart{cancel: cancel, done: make(chan struct{})}
	cfg := e.cfg
	cfg.visible = visible
	go func() {
		defer close(s.done)
		s.worker, s.err = startWorker(ctx, cfg)
	}()
	if e.starts == nil {
		e.starts = map[string]*workerStart{}
	}
	e.starts[visible] = s
	return s
}

// abortStart ends the worker of a start, and waits for its exit. The caller holds e.mu.
func (e *Engine) abortStart(visible string) {
	s := e.starts[visible]
	delete(e.starts, visible)
	s.cancel()
	<-s.done
	if s.err == nil {
		s.worker.end(errClosed)
	}
}
