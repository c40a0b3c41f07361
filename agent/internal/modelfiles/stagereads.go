// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"sync"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/source"
)

const (
	// minCountedReadBytes excludes headers, which are read even for weights that return from RAM.
	minCountedReadBytes = 1 << 20
	// maxReadGap is the longest time between two reads that still counts as reading.
	maxReadGap = 100 * time.Millisecond
	// clientLoadTimeout is how long a report of a client's load is valid. The node pack repeats it every 2 s.
	clientLoadTimeout = 3 * time.Second
)

// stageReads tracks the reads of weights from this node's disks. A request may wait for them, so background work
// yields the disk. The zero value is ready, and it is safe for concurrent use.
type stageReads struct {
	mu               sync.Mutex
	running          int
	endedAt          time.Time // of the latest read
	clientReportedAt time.Time // see Manager.NoteClientLoad
}

// open opens a file whose reads are tracked. It is a checkpoint.Opener, so it also covers the reopened files from
// which stages stream offloaded blocks.
func (r *stageReads) open(path string) (source.Opened, error) {
	f, err := source.Open(path)
	if err != nil {
		return nil, err
	}
	return trackedFile{f, r}, nil
}

// begin counts a read until end is called.
func (r *stageReads) begin() (end func()) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.running++
	return func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		r.running--
		r.endedAt = time.Now()
	}
}

// NoteClientLoad records that a client on this PC reads its own models. For clientLoadTimeout, background work yields
// to it as to a stage.
func (m *Manager) NoteClientLoad() {
	m.reads.mu.Lock()
	defer m.reads.mu.Unlock()
	m.reads.clientReportedAt = time.Now()
}

func (r *stageReads) isClientLoading() bool {
	r.mu.Lock()
	defer r.mu.Unlock()
	return time.Since(r.clientReportedAt) < clientLoadTimeout
}

// isActive reports whether a client loads, or a read is running or has ended within maxReadGap.
func (r *stageReads) isActive() bool {
	if r.isClientLoading() {
		return true
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.running > 0 || time.Since(r.endedAt) < maxReadGap
}

type trackedFile struct {
	source.Opened
	reads *stageReads
}

func (f trackedFile) ReadAt(dst []byte, offset int64) (int, error) {
	if len(dst) >= minCountedReadBytes {
		defer f.reads.begin()()
	}
	return f.Opened.ReadAt(dst, offset)
}

// AwaitIdleDisk blocks while a stage or a client reads weights from a local file, and during PauseHashing. It returns
// an error only when ctx ends.
func (m *Manager) AwaitIdleDisk(ctx context.Context) error {
	for ctx.Err() == nil && (m.reads.isActive() || m.hashes.pauses.running() != nil) {
		backoff.Sleep(ctx, maxReadGap)
	}
	return context.Cause(ctx)
}
