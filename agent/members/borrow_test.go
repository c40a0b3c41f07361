// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"errors"
	"path/filepath"
	"runtime"
	"slices"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/agent/engine/sim"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/stage/stagetest"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/transport"
)

// openGPUInboxes returns the inboxes of two members on simulated GPUs of one process, and a target for each.
func openGPUInboxes(t *testing.T) (inboxes []*inbox, targets []target) {
	t.Helper()
	host := newTransportWithoutPeers(t)
	t.Cleanup(func() { _ = host.Close() })
	gpu := sim.Device{Name: "sim:0", Memory: tensor.GiB, Threads: 1}
	account := engine.NewAccount(tensor.GiB, "")
	e, err := sim.New(sim.Config{ISA: slices.Max(isa.Supported()), Host: account, Devices: []sim.Device{gpu}})
	if err != nil {
		t.Fatal(err)
	}
	cfg := stagetest.Demo(t, filepath.Join("..", ".."))
	for i := range 2 {
		session, err := e.Open(t.Context(), "sim:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = session.Close() })
		cfg.Session = session
		m, err := group.Load(t.Context(), group.Config{Stage: cfg})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(m.Close)
		b := &inbox{host: host, memory: m.Window(), lender: newLender(tokenShard{m}, i)}
		key, err := b.open()
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(b.close)
		inboxes = append(inboxes, b)
		targets = append(targets, target{member: i, key: key, local: b})
	}
	return inboxes, targets
}

func TestGPUsOfOneProcessBorrowRows(t *testing.T) {
	inboxes, targets := openGPUInboxes(t)
	ctx, fail := context.WithCancelCause(t.Context())
	defer fail(nil)
	sender := inboxes[0].exchange(ctx, fail, [16]byte{}, 1, []target{targets[1], {member: 2}})
	receiver := inboxes[1].exchange(ctx, fail, [16]byte{}, 1, targets[:1])
	inboxes[0].memory[0] = 7
	if sender.Offer(2, newMessage(1, 0, 8)) || !sender.Offer(1, newMessage(1, 0, 8)) || !receiver.HasArrived(1, 8) {
		t.Fatal("the rows were offered to another process, or have not arrived in this one")
	}
	window, err := receiver.Borrow(0)
	if err != nil || window == nil || window.Host()[0] != 7 || inboxes[1].memory[0] == 7 {
		t.Fatalf("the rows were copied, or are not in the borrowed window: %v", err)
	}
	if window, err := receiver.Borrow(2); window != nil || err != nil {
		t.Errorf("a member without an offer lends %v, with the error %v", window, err)
	}
	wasIntact := receiver.AreLoansIntact()
	if _, err := inboxes[0].open(); err != nil {
		t.Fatal(err)
	}
	if !wasIntact || receiver.AreLoansIntact() {
		t.Error("a loan must be intact until its lender aborts the attempt")
	}
	receiver.flush()

	inboxes[0].lender.revoke()
	late := inboxes[1].exchange(ctx, fail, [16]byte{}, 1, targets[:1])
	_, err = late.Borrow(0)
	if unreached, ok := errors.AsType[*UnreachedError](err); !ok || unreached.member != 0 || ctx.Err() == nil {
		t.Errorf("a freed window gives the error %v, want that of a lost member", err)
	}
}

func TestOfferOfAnAbortedAttemptFails(t *testing.T) {
	inboxes, targets := openGPUInboxes(t)
	ctx, fail := context.WithCancelCause(t.Context())
	defer fail(nil)
	sender := inboxes[0].exchange(ctx, fail, [16]byte{}, 1, targets[1:])
	if _, err := inboxes[1].open(); err != nil {
		t.Fatal(err)
	}
	sender.Offer(1, newMessage(1, 0, 8))
	if !errors.Is(context.Cause(ctx), transport.ErrUnexpectedFrame) || len(inboxes[1].got) > 0 {
		t.Errorf("the attempt's error is %v, and %v has arrived", context.Cause(ctx), inboxes[1].got)
	}
}

func TestRevokeWaitsForBorrowers(t *testing.T) {
	l := &lender{}
	if !l.tryLend() {
		t.Fatal("a new window is not lent")
	}
	revoked := make(chan struct{})
	go func() {
		l.revoke()
		close(revoked)
	}()
	for l.tryLend() { // It fails as soon as revoke waits.
		l.loans.Done()
		runtime.Gosched()
	}
	select {
	case <-revoked:
		t.Error("the window was freed during a loan")
	default:
	}
	l.loans.Done()
	<-revoked
}
