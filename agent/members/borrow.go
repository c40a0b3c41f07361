// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"fmt"
	"sync"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/transport"
)

// The GPUs of one process upload rows from each other's windows, so a message between them is only an announcement.

// lender is a sequence-parallel member whose window the other members of this process may read.
type lender struct {
	member *group.Member
	index  int // in its stage

	loans     sync.WaitGroup // Each lasts until its borrower's attempt has ended.
	mu        sync.Mutex
	isRevoked bool
}

// newLender returns nil for a tensor-parallel shard, which reads its rows in its own window.
func newLender(s shard, index int) *lender {
	if tokens, ok := s.(tokenShard); ok {
		return &lender{member: tokens.Member, index: index}
	}
	return nil
}

// tryLend reports whether the window stays allocated until the caller calls loans.Done.
func (l *lender) tryLend() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if !l.isRevoked {
		l.loans.Add(1)
	}
	return !l.isRevoked
}

// revoke refuses further loans, and returns when the window may be freed. l may be nil.
func (l *lender) revoke() {
	if l == nil {
		return
	}
	l.mu.Lock()
	l.isRevoked = true
	l.mu.Unlock()
	l.loans.Wait()
}

// offerKey identifies the sender of offers in one attempt.
type offerKey struct {
	attempt uint64
	member  int
}

// offer is the place of a sender's rows.
type offer struct {
	lender *lender
	buffer *localBuffer // The sender closes it when it aborts an attempt, before it writes rows of another.
}

// acceptOffer counts rows that stay in the window of another member of this process.
func (b *inbox) acceptOffer(key transport.RemoteKey, m group.Message, attempt uint64, o offer) error {
	b.mu.Lock()
	region := b.region
	isOpen := region != nil && region.Key() == key
	if isOpen {
		b.offers[offerKey{attempt, o.lender.index}] = o
	}
	b.mu.Unlock()
	if !isOpen {
		return fmt.Errorf("%w: attempt %d is over", transport.ErrUnexpectedFrame, attempt)
	}
	b.count(region, arrival{attempt, m.Item}, uint64(m.Bytes))
	return nil
}

// Offer announces rows to a GPU of this process. It returns false for other members.
func (x *exchange) Offer(to int, m group.Message) bool {
	q := x.findQueue(to)
	if q == nil || q.local == nil || q.local.lender == nil || x.own.lender == nil {
		return false
	}
	if !q.local.lender.member.CanBorrowFrom(x.own.lender.member) {
		return false
	}
	if err := q.local.acceptOffer(q.key, m, x.imm.Sequence, x.own); err != nil {
		x.failWrite(q, err)
	}
	return true
}

// Borrow returns the window of a member that has offered its rows, or nil. Only the forward's goroutine may call it.
func (x *exchange) Borrow(from int) (window engine.Buffer, _ error) {
	if o, isBorrowed := x.loans[from]; isBorrowed {
		return o.lender.member.HostWindow(), nil
	}
	x.box.mu.Lock()
	o, isOffered := x.box.offers[offerKey{x.imm.Sequence, from}]
	x.box.mu.Unlock()
	if !isOffered {
		return window, nil
	}
	if !o.lender.tryLend() {
		err := &UnreachedError{x.box.node, errClosing, from}
		x.fail(err)
		return nil, err
	}
	x.loans[from] = o
	return o.lender.member.HostWindow(), nil
}

// AreLoansIntact reports whether no lender has aborted the attempt.
func (x *exchange) AreLoansIntact() bool {
	for _, o := range x.loans {
		if !o.buffer.isOpen() {
			return false
		}
	}
	return true
}

// returnLoans lets the lenders free their windows. The forward's copies must have ended.
func (x *exchange) returnLoans() {
	for _, o := range x.loans {
		o.lender.loans.Done()
	}
	clear(x.loans)
}

// findQueue returns the queue for a member, or nil if that member takes no part in the attempt.
func (x *exchange) findQueue(member int) *queue {
	for _, q := range x.queues {
		if q.member == member {
			return q
		}
	}
	return nil
}
