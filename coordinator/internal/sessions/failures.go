// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sessions

import (
	"maps"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

const (
	// FailureBurst is how many sign-ins from one address may fail in a row. After that, one may
	// fail each second.
	FailureBurst = 20
	maxAddresses = 1024
)

// Failures limits failed sign-ins by a token bucket for each address. A code cannot be guessed, so
// the limit only keeps callers without a token from loading etcd. The zero value is ready for use.
type Failures struct {
	mu        sync.Mutex
	byAddress map[string]*rate.Limiter
}

// IsBlocked reports whether an address must wait before its next attempt.
func (f *Failures) IsBlocked(address string, now time.Time) bool {
	f.mu.Lock()
	defer f.mu.Unlock()
	bucket, ok := f.byAddress[address]
	return ok && bucket.TokensAt(now) < 1
}

// Record counts a failed attempt.
func (f *Failures) Record(address string, now time.Time) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if _, ok := f.byAddress[address]; !ok {
		maps.DeleteFunc(f.byAddress, func(_ string, bucket *rate.Limiter) bool { return bucket.TokensAt(now) >= FailureBurst })
		if f.byAddress == nil || len(f.byAddress) >= maxAddresses {
			f.byAddress = map[string]*rate.Limiter{}
		}
		f.byAddress[address] = rate.NewLimiter(1, FailureBurst)
	}
	f.byAddress[address].AllowN(now, 1)
}
