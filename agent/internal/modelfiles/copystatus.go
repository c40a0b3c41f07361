// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"errors"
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
func (s *CopyStatus) recordResult(model string, bytes uint64, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if err == nil {
		s.failure = workfile.Failure{}
		return
	}
	s.failedAt = time.Now()
	s.failure = workfile.Failure{Model: model, Bytes: int64(bytes), Error: err.Error()}
	if errors.Is(err, weights.ErrLimit) {
		s.failure.Cause = workfile.CauseLimit
	} else if errors.Is(err, weights.ErrDiskFull) || oserror.Is(err, syscall.ENOSPC) {
		s.failure.Cause = workfile.CauseDiskFull
	}
}

// Read returns the largest running download and the latest failure. Each may be the zero value.
func (s *CopyStatus) Read() (largest workfile.Copy, failure workfile.Failure) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, c := range s.running {
		if c.TotalBytes > largest.TotalBytes || c.TotalBytes == largest.TotalBytes && c.Model < largest.Model {
			largest = c
		}
	}
	if time.Since(s.failedAt) < failureLifetime {
		failure = s.failure
	}
	return largest, failure
}
