// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"sync"

	"github.com/distorch/distorch/agent/engine"
)

// Local is an in-process Exchange for one forward.
type Local struct {
	mu      sync.Mutex
	members []*Member
	got     []map[uint64]int64 // by member and item: bytes
	more    chan struct{}      // closed when there is more of them
	failed  error
}

// NewLocal carries rows between the windows of members.
func NewLocal(members ...*Member) *Local {
	l := &Local{members: members, got: make([]map[uint64]int64, len(members)), more: make(chan struct{})}
	for i := range l.got {
		l.got[i] = map[uint64]int64{}
	}
	return l
}

// Fail ends the forward of all members with err.
func (l *Local) Fail(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.failed == nil {
		l.failed = err
		close(l.more)
		l.more = make(chan struct{})
	}
}

// Of is the exchange as one member has it.
func (l *Local) Of(member int) Exchange { return &localEnd{l, member} }

type localEnd struct {
	*Local
	member int
}

func (e *localEnd) Send(to int, m Message) {
	copy(e.members[to].Window()[m.At+m.Shift:][:m.Bytes], e.members[e.member].Window()[m.At:][:m.Bytes])
	e.count(to, m)
}

func (e *localEnd) Offer(to int, m Message) bool {
	canBorrow := e.members[to].CanBorrowFrom(e.members[e.member])
	if canBorrow {
		e.count(to, m)
	}
	return canBorrow
}

func (e *localEnd) Borrow(from int) (window engine.Buffer, _ error) {
	if lender := e.members[from]; e.members[e.member].CanBorrowFrom(lender) {
		window = lender.HostWindow()
	}
	return window, nil
}

// AreLoansIntact returns true, because the members of a Local end a forward before any of them begins another.
func (e *localEnd) AreLoansIntact() bool { return true }

// count records that a message has arrived.
func (e *localEnd) count(to int, m Message) {
	e.mu.Lock()
	defer e.mu.Unlock()
	e.got[to][m.Item] += int64(m.Bytes)
	close(e.more)
	e.more = make(chan struct{})
}

func (e *localEnd) Await(ctx context.Context, item uint64, n int64) error {
	for {
		e.mu.Lock()
		got, err, more := e.got[e.member][item], e.failed, e.more
		e.mu.Unlock()
		switch {
		case err != nil:
			return err
		case got >= n:
			return nil
		}
		select {
		case <-more:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
