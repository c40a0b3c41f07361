// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"cmp"
	"errors"
	"maps"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/internal/base/workfile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// failureLifetime is how long a failure is reported. A copy that is still wanted is retried sooner.
const failureLifetime = 2 * backoff.Max

// CopyStatus holds the downloads' progress and the latest failure, for the PC's owner. The zero value is ready, and
// it is safe for concurrent use.
type CopyStatus struct {
	mu       sync.Mutex
	running  map[string]workfile.Copy // by the key of Report
	failure  workfile.Failure
	failedID string // of the failure's model
	failedAt time.Time
}

// Report records the progress of the download with a key. A nil or complete progress ends it.
func (s *CopyStatus) Report(key, model string, p *pb.WeightsCopy) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if p.GetCopiedBytes() >= p.GetTotalBytes() {
		delete(s.running, key)
		return
	}
	if s.running == nil {
		s.running = map[string]workfile.Copy{}
	}
	s.running[key] = workfile.Copy{
		Model: model, CopiedBytes: int64(p.CopiedBytes), TotalBytes: int64(p.TotalBytes), SecondsLeft: p.Left.GetSeconds(),
	}
	if s.failure.Model == model {
		s.failure = workfile.Failure{}
	}
}

// recordResult records the end of a model's copy. A success clears an earlier failure.
func (s *CopyStatus) recordResult(model Ref, bytes uint64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil {
		s.failure = workfile.Failure{}
		return
	}
	s.failedAt = time.Now()
	s.failedID = model.ID
	s.failure = workfile.Failure{Model: model.Name, Bytes: int64(bytes), Error: err.Error()}
	if errors.Is(err, weights.ErrLimit) {
		s.failure.Cause = workfile.CauseLimit
	} else if errors.Is(err, weights.ErrDiskFull) || oserror.Is(err, syscall.ENOSPC) {
		s.failure.Cause = workfile.CauseDiskFull
	}
}

// ReadCopyStatus returns the largest running download and the latest failure. Each may be the zero value.
func (m *Manager) ReadCopyStatus() (workfile.Copy, workfile.Failure) {
	return m.Copies.read(m.cfg.Cache.List)
}

// read omits the failure of a model that listCopies reports as complete, because a load also completes a copy.
func (s *CopyStatus) read(listCopies func() []weights.Cached) (workfile.Copy, workfile.Failure) {
	s.mu.Lock()
	running := slices.Collect(maps.Values(s.running))
	failure := s.failure
	failedID := s.failedID
	isRecent := time.Since(s.failedAt) < failureLifetime
	s.mu.Unlock()
	isCopied := func(c weights.Cached) bool { return c.IsComplete && c.Model == failedID }
	if !isRecent || failure.Model != "" && slices.ContainsFunc(listCopies(), isCopied) {
		failure = workfile.Failure{}
	}
	return findLargest(running), failure
}

// findLargest returns the download of the largest model. A load and a background copy may both report one model. The
// more advanced of them counts, because the other one waits for it.
func findLargest(running []workfile.Copy) (largest workfile.Copy) {
	byModel := map[string]workfile.Copy{}
	for _, c := range running {
		if c.CopiedBytes >= byModel[c.Model].CopiedBytes {
			byModel[c.Model] = c
		}
	}
	for _, c := range byModel {
		if cmp.Or(cmp.Compare(c.TotalBytes, largest.TotalBytes), cmp.Compare(largest.Model, c.Model)) > 0 {
			largest = c
		}
	}
	return largest
}
