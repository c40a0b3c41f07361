// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"errors"
	"testing"
)

// Who writes nothing again and again fills no queue without end.
func TestCompletionsThatNobodySees(t *testing.T) {
	parallel(t)
	a, b, addr := (&fixture{t: t}).pair(nil, nil)
	r, _ := register(t, b, 10, OnQueue(newQueue())) // which nobody runs
	write := func() error { return a.WriteImm(t.Context(), addr, "b", r.Key(), 0, nil, Immediate{}) }
	r.queued.Store(maxQueuedCompletions - 1)
	if err := write(); err != nil {
		t.Error(err)
	}
	if err := write(); !errors.Is(err, ErrRefused) {
		t.Errorf("got %v", err)
	}
}

// A node that opens connection after connection leaves room for the others.
func TestRailsOfOneNode(t *testing.T) {
	parallel(t)
	_, b, _ := (&fixture{t: t}).pair(nil, nil)
	for range maxRails {
		if !b.countRail("a", 1) {
			t.Fatal("refused too early")
		}
	}
	if b.countRail("a", 1) || !b.countRail("c", 1) {
		t.Error("the limit is not each node's own")
	}
	for range maxRails {
		b.countRail("a", -1)
	}
	if !b.countRail("a", 1) || len(b.railsOf) != 2 {
		t.Errorf("afterwards: %v", b.railsOf)
	}
}

// Acknowledgements that bring nothing do not make up for damage: a peer that goes on with
// both keeps a transfer no longer than maxDamageRetries allows.
func TestAcknowledgedButDamaged(t *testing.T) {
	parallel(t)
	a, _, _ := (&fixture{t: t}).pair(nil, nil)
	l := &link{host: a, slots: make(chan struct{}, 1)}
	l.slots <- struct{}{}
	w := &transfer{id: 1, total: 10, done: make(chan struct{})}
	l.pending = []*transfer{w}
	for range maxDamageRetries + 1 {
		l.handleReply(&reply{kind: kindAck, transfer: 1})
		l.handleReply(&reply{kind: kindRefusal, code: codeChecksum, transfer: 1})
	}
	select {
	case <-w.done:
	default:
		t.Errorf("it goes on after %d times", w.damageCount)
	}
}

// A forward's input is written from the first byte on: else the stage would compute with what
// the forward before has left there.
func TestWriteBehindTheFirstByte(t *testing.T) {
	parallel(t)
	a, b, addr := (&fixture{t: t}).pair(nil, nil)
	r, buf := register(t, b, 100, Whole())
	if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 10, [][]byte{{1}}, Immediate{}); !errors.Is(err, ErrOutOfRange) {
		t.Errorf("got %v", err)
	}
	requireEqual(t, buf, make([]byte, 100))
	if err := a.WriteImm(t.Context(), addr, "b", r.Key(), 0, [][]byte{{1}}, Immediate{}); err != nil {
		t.Error(err)
	}
}
