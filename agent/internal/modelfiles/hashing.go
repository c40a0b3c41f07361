// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"errors"
	"runtime"
	"time"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/agent/weights"
)

// errNowActive interrupts the hashing of a file when a plan begins to use it, or a more urgent file. It
// continues later on new threads, whose priority matches the file's use.
var errNowActive = errors.New("a plan uses a file without hashes")

// maxIdleHashThreads and maxActiveHashThreads limit the threads for an unused file, and for one that is loading too.
const maxIdleHashThreads, maxActiveHashThreads = 3, 2

// HashFiles hashes every file once and announces the results. It also repairs damaged copies. It
// returns when ctx ends.
func (m *Manager) HashFiles(ctx context.Context) error {
	for ctx.Err() == nil {
		if d := m.hashes.nextDamaged(); d != nil {
			m.repair(ctx, d)
		} else if s := m.hashes.next(); s != nil {
			m.hashAndAnnounce(ctx, s)
		} else {
			select {
			case <-m.hashes.wake:
			case <-ctx.Done():
			}
		}
	}
	return nil
}

// hashAndAnnounce hashes one file. A file in use is hashed at once, because other nodes can copy it
// only afterwards, and because its load reads the same pages. Other files yield to stages and clients.
func (m *Manager) hashAndAnnounce(ctx context.Context, s *fileState) {
	began, isActive := time.Now(), m.hashes.beginHashing(s)
	o := content.Options{Partial: &s.partial, Wait: func(ctx context.Context) error { return m.awaitTurn(ctx, s, isActive) }}
	// ComfyUI may be running a prompt with its own models, which no stage reports. It keeps half of the CPUs.
	o.Workers = min(maxIdleHashThreads, max(1, runtime.GOMAXPROCS(0)/2))
	if isActive {
		defer m.transfers.begin()()
		o.Foreground = true
		o.Workers = min(o.Workers, maxActiveHashThreads)
	}
	known, err := m.hashes.hashFile(ctx, s, o)
	if _, damaged := errors.AsType[*weights.DamagedError](err); damaged || ctx.Err() != nil || errors.Is(err, errNowActive) {
		return
	}
	if err != nil {
		m.log.Warn("cannot hash a file, so its copies cannot be compared", "path", s.path, "error", err)
	} else {
		m.log.Log(ctx, fileLogLevel(m.folders.Listing()), "file hashed", "path", s.path, "content", known.ID, "seconds", time.Since(began).Seconds())
	}
	// Among many files, the next scan announces the small, unused ones together.
	if !hasManyFiles(m.folders.Listing()) || s.stamp.Bytes() >= catalog.LargeBytes || m.hashes.useOf(s.model).urgency > unused {
		m.announceHashes(ctx, s.model)
	} else {
		m.folders.hasNewHashes.Store(true)
	}
}

// awaitTurn returns nil when the next piece of a file may be read, or errNowActive.
func (m *Manager) awaitTurn(ctx context.Context, s *fileState, isActive bool) error {
	delay := maxHashDelay
	if isActive {
		delay = 0
	}
	hasChanged, err := m.waitIdle(ctx, delay, m.hashes.wake)
	if !hasChanged {
		return err
	}
	if other := m.hashes.next(); other != nil && m.hashes.isMoreUrgent(other, s) || !isActive && m.hashes.isActive(s) {
		return errNowActive
	}
	return nil
}

// waitIdle blocks while hashing is paused, and for up to maxDelay while stages work or a client loads. The
// limit lets a node that is never idle finish hashing. A token in wake, which may be nil, ends the delay.
func (m *Manager) waitIdle(ctx context.Context, maxDelay time.Duration, wake <-chan struct{}) (wasWoken bool, err error) {
	for deadline := time.Now().Add(maxDelay); ctx.Err() == nil; {
		if resumed := m.hashes.pauses.running(); resumed != nil {
			select {
			case <-resumed:
			case <-ctx.Done():
			}
			continue
		}
		working, rested := m.cfg.Working()
		if !working && !m.reads.isClientLoading() || !time.Now().Before(deadline) {
			select {
			case <-wake:
				return true, nil
			default:
				return false, nil
			}
		}
		select {
		case <-wake:
			return true, nil
		case <-rested:
		case <-time.After(time.Until(deadline)):
		case <-ctx.Done():
		}
	}
	return false, context.Cause(ctx)
}

// beginHashing reports whether a file is hashed as one in use. That lasts through interruptions.
func (c *hashIndex) beginHashing(s *fileState) (isActive bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	s.wasActive = c.priorityOf(s).isActive()
	return s.wasActive
}

// isActive reports whether a plan or a job waits for a file's hashes.
func (c *hashIndex) isActive(s *fileState) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.priorityOf(s).isActive()
}

// isMoreUrgent reports whether a should interrupt the hashing of b. Only a file in use does, because
// any other could wait for stages while b comes into use.
func (c *hashIndex) isMoreUrgent(a, b *fileState) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.priorityOf(a).isActive() && compareUses(c.priorityOf(a), c.priorityOf(b)) < 0
}
