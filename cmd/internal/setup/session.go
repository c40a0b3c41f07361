// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"sync"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/store"
)

// takeoverInterval is how often a relay tests whether the manager has ended.
const takeoverInterval = time.Second

// Session is one process's access to the manager. The session that holds lockFile runs the manager. The others
// relay their requests to it, and one of them takes over when it ends.
type Session struct {
	folder    string
	comfyUI   *ComfyUI
	log       *slog.Logger
	newSystem func(releaseLock func()) system

	ctx     context.Context
	cancel  context.CancelFunc
	polling sync.WaitGroup
	removed chan struct{}

	mu          longlock.RWMutex
	manager     *manager // nil in a relay
	releaseLock func()
	relay       relayEndpoint // the last one that was read
	last        Reply         // of the relay
}

// Open starts a session. comfyUI is nil outside the node pack. The caller must call Close.
func Open(ctx context.Context, o Options, comfyUI *ComfyUI) (*Session, error) {
	s := &Session{folder: o.folder(), comfyUI: comfyUI, log: o.Log}
	s.newSystem = func(releaseLock func()) system { return &localSystem{Options: o, releaseLock: releaseLock} }
	if err := s.start(ctx); err != nil {
		return nil, fmt.Errorf("cannot start the setup manager in %s: %w; %s", s.folder, err, writeAdvice)
	}
	return s, nil
}

func (s *Session) start(ctx context.Context) error {
	if err := os.MkdirAll(s.folder, 0o700); err != nil {
		return err
	}
	s.ctx, s.cancel = context.WithCancel(ctx)
	if err := s.takeOver(); err != nil && !errors.Is(err, store.ErrInUse) {
		s.cancel()
		return err
	}
	s.removed = make(chan struct{})
	s.polling.Go(func() {
		for s.Handle(Request{}).Screen.State != screen.Removed {
			if !backoff.Sleep(s.ctx, takeoverInterval) {
				return
			}
		}
		close(s.removed)
	})
	return nil
}

// takeOver starts the manager in this process. It returns store.ErrInUse while another process runs it.
func (s *Session) takeOver() error {
	lock, err := store.Lock(filepath.Join(s.folder, lockFile))
	if err != nil {
		return err
	}
	release := sync.OnceFunc(func() { _ = lock.Close() })
	m := newManager(s.ctx, s.newSystem(release), s.folder, s.comfyUI, s.log)
	if err := m.serveRelay(); err != nil {
		release()
		return err
	}
	m.start()
	s.manager, s.releaseLock = m, release
	return nil
}

// Handle answers a request. It does not wait for the action to finish.
func (s *Session) Handle(request Request) Reply {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.manager != nil {
		return s.manager.handle(request, s.comfyUI)
	}
	if s.last.Screen.State == screen.Removed {
		return s.last
	}
	isRemoved := readJSON(s.folder, relayFile, &s.relay) != nil && s.relay.Address != "" && !exists(s.folder, relayFile)
	if !isRemoved && s.takeOver() == nil {
		return s.manager.handle(request, s.comfyUI)
	}
	reply, err := s.relay.call(s.ctx, request, s.comfyUI)
	if err != nil && isRemoved {
		reply = Reply{Screen: flow.Describe(flow.Facts{Dialog: flow.Dialog{Step: flow.Removed}})}
	} else if err != nil {
		reply = s.describeHandover(request)
	}
	s.last = reply
	return reply
}

// describeHandover answers while another process has the lock and does not answer. The reply keeps the
// stored connection, so that the node pack does not discard it.
func (s *Session) describeHandover(request Request) Reply {
	var stored storedState
	_ = readJSON(s.folder, stateFile, &stored) // it is missing before the first click
	reply := Reply{Screen: flow.Describe(flow.Facts{Dialog: flow.Dialog{Step: flow.HandingOver}}), Role: stored.Role, Connection: stored.Connection, Pairings: stored.Pairings}
	if request.Action != "" {
		reply.Error = errNotOffered.Error()
	}
	return reply
}

// Removed returns a channel that is closed when distorch has been removed from this PC.
func (s *Session) Removed() <-chan struct{} { return s.removed }

// Close stops this process's manager and its child. No call of Handle may be in progress.
func (s *Session) Close() {
	s.cancel()
	s.polling.Wait()
	if s.manager != nil {
		s.manager.running.Wait()
		s.releaseLock()
	}
}

// isLocked reports whether a process holds a lock file. It creates no file.
func isLocked(folder, name string) bool {
	if !exists(folder, name) {
		return false
	}
	lock, err := store.Lock(filepath.Join(folder, name))
	if err == nil {
		_ = lock.Close() // nothing was written
	}
	return errors.Is(err, store.ErrInUse)
}
