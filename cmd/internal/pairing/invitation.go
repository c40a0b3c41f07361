// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"bytes"
	"context"
	"crypto/tls"
	"log/slog"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
)

const (
	invitationTTL = 10 * time.Minute
	maxAttempts   = 3
	// maxUncommitted limits the connections that have not sent a commitment yet.
	maxUncommitted = 32
	tokenTTL       = time.Minute
)

// invitation is the inviter's side of the protocol. The goroutine of run counts and serves all attempts.
type invitation struct {
	name        string
	confirm     Confirm
	failed      func(err error, attemptsLeft int)
	createToken func(ctx context.Context) (string, error)
	announce    func(ctx context.Context)
	log         *slog.Logger

	removePrevious func(ctx context.Context, name, host string) error // may be nil

	isBusy atomic.Bool // set from a commitment to the end of its attempt
}

// candidate is a connection that has sent its commitment.
type candidate struct {
	*peer
	commit message
}

// run serves attempts until one has both confirmations, and returns the new node's name. It closes ln at the
// latest after invitationTTL. An attempt in progress may then finish.
func (inv *invitation) run(ctx context.Context, ln net.Listener) (string, error) {
	var wg sync.WaitGroup
	defer wg.Wait()
	open, cancel := context.WithTimeoutCause(ctx, invitationTTL, ErrExpired)
	defer cancel()
	candidates := make(chan candidate)
	wg.Go(func() { inv.acceptCandidates(open, ln, candidates) })
	wg.Go(func() { inv.announce(open) })
	for attemptsLeft := maxAttempts; ; {
		var c candidate
		select {
		case c = <-candidates:
		case <-open.Done():
			return "", context.Cause(open)
		}
		// Count before the nonce is sent. With the nonce the peer can compute the digits, and could
		// disconnect until they suit it.
		attemptsLeft--
		err := inv.compareDigits(ctx, c)
		if err == nil {
			inv.freeName(ctx, c)
			name, err := inv.admit(ctx, c.peer)
			c.close(err)
			return name, err
		}
		inv.log.Warn("pairing attempt failed", "remote", c.conn.RemoteAddr().String(), "name", c.commit.Name, "error", findReason(err))
		inv.isBusy.Store(false)
		c.close(err)
		if open.Err() != nil {
			return "", context.Cause(open)
		}
		if attemptsLeft == 0 {
			return "", ErrNoAttempts
		}
		inv.failed(err, attemptsLeft)
	}
}

// acceptCandidates reads commitments until ctx ends. It reads them concurrently, so that an idle connection
// does not delay an attempt.
func (inv *invitation) acceptCandidates(ctx context.Context, ln net.Listener, candidates chan<- candidate) {
	context.AfterFunc(ctx, func() { _ = ln.Close() })
	var readers errgroup.Group
	readers.SetLimit(maxUncommitted)
	for {
		conn, err := ln.Accept()
		if err != nil {
			break
		}
		secured, ok := conn.(*tls.Conn)
		if !ok || !readers.TryGo(func() error { inv.offerCandidate(ctx, newPeer(secured), candidates); return nil }) {
			_ = conn.Close()
		}
	}
	_ = readers.Wait()
}

// offerCandidate passes a connection with its commitment to run, or closes it.
func (inv *invitation) offerCandidate(ctx context.Context, p *peer, candidates chan<- candidate) {
	commit, err := p.receive(ctx, typeCommit, messageTimeout)
	if err == nil && inv.isBusy.Swap(true) {
		err = ErrBusy
	}
	if err != nil {
		p.close(err)
		return
	}
	select {
	case candidates <- candidate{p, commit}:
	case <-ctx.Done():
		p.close(context.Cause(ctx))
	}
}

// compareDigits exchanges the nonces, and returns nil after both confirmations.
func (inv *invitation) compareDigits(ctx context.Context, c candidate) error {
	nonce := newNonce()
	c.send(message{Type: typeNonce, Name: inv.name, Value: nonce})
	reveal, err := c.receive(ctx, typeReveal, messageTimeout)
	if err != nil {
		return err
	}
	if !bytes.Equal(commitTo(reveal.Value), c.commit.Value) {
		return ErrProtocol
	}
	attempt, err := newAttempt(c.peer, c.commit.Name, reveal.Value, nonce)
	if err != nil {
		return err
	}
	return awaitConfirmation(ctx, c.peer, inv.confirm, attempt, true)
}

// freeName removes a confirmed candidate's previous node. After a failure, the candidate joins under another name.
func (inv *invitation) freeName(ctx context.Context, c candidate) {
	host, _, err := net.SplitHostPort(c.conn.RemoteAddr().String())
	if err != nil || inv.removePrevious == nil {
		return
	}
	ctx, cancel := context.WithTimeout(ctx, messageTimeout)
	defer cancel()
	if err := inv.removePrevious(ctx, c.commit.Name, host); err != nil {
		inv.log.Warn("cannot remove the previous node of a reinstalled PC", "name", c.commit.Name, "error", err)
	}
}

// admit sends a join token to a confirmed peer, and returns the name under which it joined.
func (inv *invitation) admit(ctx context.Context, p *peer) (string, error) {
	limited, cancel := context.WithTimeout(ctx, messageTimeout)
	defer cancel()
	token, err := inv.createToken(limited)
	if err != nil {
		inv.log.Error("cannot create a join token for pairing", "error", err)
		return "", ErrNoToken
	}
	p.send(message{Type: typeToken, Token: token})
	joined, err := p.receive(ctx, typeJoined, tokenTTL)
	if err != nil {
		inv.log.Warn("a confirmed peer has a join token, but did not report its join", "remote", p.conn.RemoteAddr().String(), "error", err)
		return "", ErrJoinFailed
	}
	inv.log.Info("node paired", "remote", p.conn.RemoteAddr().String(), "name", joined.Name)
	return joined.Name, nil
}
