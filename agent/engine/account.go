// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package engine

import (
	"errors"
	"fmt"
	"sync"

	"github.com/distorch/distorch/model/tensor"
)

// ErrNoMemory is in the chain of an error about an account's limit.
var ErrNoMemory = errors.New("device memory")

// Account tracks the allocations from one memory. Sessions that share a memory share its Account.
type Account struct {
	advice string   // how to fix running out of memory
	whole  *Account // of which it is a part; nil: of none

	mu         sync.Mutex
	limit      tensor.Bytes // 0: none
	used, peak tensor.Bytes
	paused     int    // the peak stands still
	onTake     func() // may be nil
}

// NewAccount is an empty account of limit bytes, 0 for no limit. fix is the
// end of the error about it: "raise agent.memory or place fewer blocks here".
func NewAccount(limit tensor.Bytes, fix string) *Account {
	return &Account{limit: limit, advice: fix}
}

// Part is an account of limit bytes, 0 for no limit of its own, whose bytes count in
// a too.
func (a *Account) Part(limit tensor.Bytes, fix string) *Account {
	return &Account{limit: limit, advice: fix, whole: a}
}

// OnTake makes each successful Take call shrink before it returns. A cache that occupies the account's
// unused memory can then release it before it is allocated. shrink may call Use.
func (a *Account) OnTake(shrink func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.onTake = shrink
}

// Take counts n bytes as used. It returns ErrNoMemory if they exceed the limit.
func (a *Account) Take(n tensor.Bytes) error {
	if err := a.count(n); err != nil {
		return err
	}
	a.mu.Lock()
	shrink := a.onTake
	a.mu.Unlock()
	if shrink != nil {
		shrink()
	}
	return nil
}

func (a *Account) count(n tensor.Bytes) error {
	if n < 0 {
		return fmt.Errorf("buffer of %d bytes", int64(n))
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.limit > 0 && n > a.limit-a.used {
		return fmt.Errorf("%w: %v asked, %v of %v in use; %s", ErrNoMemory, n, a.used, a.limit, a.advice)
	}
	if a.whole != nil {
		if err := a.whole.Take(n); err != nil {
			return err
		}
	}
	a.used += n
	if a.paused == 0 {
		a.peak = max(a.peak, a.used)
	}
	return nil
}

// Give counts n bytes as free again.
func (a *Account) Give(n tensor.Bytes) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.used -= n
	if a.whole != nil {
		a.whole.Give(n)
	}
}

// Use is what is in use, its peak and the limit.
func (a *Account) Use() (used, peak, limit tensor.Bytes) {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.used, a.peak, a.limit
}

// SetLimit changes the limit and returns it. It is at least what is in use, and at least one byte.
func (a *Account) SetLimit(limit tensor.Bytes) tensor.Bytes {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.limit = max(limit, a.used, 1)
	return a.limit
}

// Restart makes what is in use the peak, as when nothing had been before.
func (a *Account) Restart() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.peak = a.used
}

// PausePeak leaves out of the peak what is taken and given back until resume is called. It
// counts against the limit all the same.
func (a *Account) PausePeak() (resume func()) {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.paused++
	return func() {
		a.mu.Lock()
		defer a.mu.Unlock()
		if a.paused--; a.paused == 0 {
			a.peak = max(a.peak, a.used)
		}
	}
}
