// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import "github.com/distorch/distorch/agent/engine"

// borrower is the optional part of an Exchange with which the GPUs of one process upload rows from each other's
// windows. A copy between two windows would be slower than both transfers over the bus. The rows stay in place long
// enough, because no member is two blocks ahead of another.
type borrower interface {
	// Offer announces rows that stay in this member's window. It returns false if the receiver needs a copy instead.
	// The result is equal for all messages to one member.
	Offer(to int, m Message) bool
	// Borrow returns the window of a member whose rows have arrived, or nil if that member has sent copies. The buffer
	// is valid until the forward has ended.
	Borrow(from int) (engine.Buffer, error)
	// AreLoansIntact reports whether all borrowed windows still belong to this attempt.
	AreLoansIntact() bool
}

// HostWindow returns the buffer of Window. It is valid until Close.
func (m *Member) HostWindow() engine.Buffer { return m.memory.host }

// CanBorrowFrom reports whether the member can upload rows from the window of another member of this process. Devices
// of one kind have the same engine.
func (m *Member) CanBorrowFrom(lender *Member) bool {
	own := m.session.Device()
	other := lender.session.Device()
	return !own.Unified && !other.Unified && own.Kind == other.Kind
}

// offerOrBatch passes rows that the receiver only uploads to the exchange.
func (x *forward) offerOrBatch(to int, m Message) {
	if b, canBorrow := x.f.Exchange.(borrower); !canBorrow || !b.Offer(to, m) {
		x.addToBatch(to, m)
	}
}

// locateRows returns the host memory that has the rows from a member.
func (x *forward) locateRows(from int) (engine.Buffer, error) {
	if b, canBorrow := x.f.Exchange.(borrower); canBorrow {
		if window, err := b.Borrow(from); window != nil || err != nil {
			return window, err
		}
	}
	return x.member.memory.host, nil
}

// hasIntactRows reports whether a forward has uploaded only rows of its own attempt. Its copies must have ended.
func hasIntactRows(e Exchange) bool {
	b, canBorrow := e.(borrower)
	return !canBorrow || b.AreLoansIntact()
}
