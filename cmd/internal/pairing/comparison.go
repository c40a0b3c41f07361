// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"context"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/internal/base/plaintext"
)

const (
	nonceBytes    = sha256.Size
	exporterLabel = "EXPERIMENTAL-distorch-pair/1"
	maxShownName  = 40 // bytes
	// confirmTimeout leaves time to walk between the PCs.
	confirmTimeout = 5 * time.Minute
)

// Attempt is one connection whose digits the user must compare.
type Attempt struct {
	ID      string // random, and different on the two PCs
	Name    string // the start of a valid node name, which the other PC claims
	Address string // the other PC's IP address
	Digits  string // such as "042 917"
}

// Confirm shows an attempt and reports whether the user sees the same digits on both PCs. It runs in its own
// goroutine and must return when ctx ends. Its result is then ignored.
type Confirm func(ctx context.Context, attempt Attempt) bool

// shortenName limits an unauthenticated name, so that it cannot push the digits off the screen.
func shortenName(name string) string { return plaintext.Truncate(name, maxShownName, "") }

func newNonce() []byte {
	nonce := make([]byte, nonceBytes)
	_, _ = rand.Read(nonce) // never fails
	return nonce
}

func commitTo(nonce []byte) []byte {
	sum := sha256.Sum256(nonce)
	return sum[:]
}

// newAttempt derives the digits with the TLS exporter (RFC 8446, section 7.5). It reduces 64 bits, so the
// modulo bias is negligible.
func newAttempt(p *peer, name string, joinerNonce, inviterNonce []byte) (Attempt, error) {
	state := p.conn.ConnectionState()
	material, err := state.ExportKeyingMaterial(exporterLabel, slices.Concat(joinerNonce, inviterNonce), 8)
	if err != nil {
		return Attempt{}, fmt.Errorf("derive the digits: %w", err)
	}
	n := binary.BigEndian.Uint64(material) % 1_000_000
	return Attempt{ID: rand.Text(), Name: shortenName(name), Address: hostport.Host(p.conn.RemoteAddr().String()), Digits: fmt.Sprintf("%03d %03d", n/1000, n%1000)}, nil
}

// askUser runs confirm in the background, and calls answer unless the question was withdrawn. The returned
// function withdraws the question and waits for both.
func askUser(ctx context.Context, confirm Confirm, attempt Attempt, answer func(isMatch bool)) (withdraw func()) {
	ctx, cancel := context.WithCancel(ctx)
	var wg sync.WaitGroup
	wg.Go(func() {
		if isMatch := confirm(ctx, attempt); ctx.Err() == nil {
			answer(isMatch)
		}
	})
	return func() {
		cancel()
		wg.Wait()
	}
}

// awaitConfirmation returns nil when this PC's user has confirmed and, with needsPeer, the peer has too. Any
// other message ends the attempt.
func awaitConfirmation(ctx context.Context, p *peer, confirm Confirm, attempt Attempt, needsPeer bool) error {
	ctx, cancel := context.WithTimeoutCause(ctx, confirmTimeout, ErrTimeout)
	defer cancel()
	answers := make(chan bool, 1)
	defer askUser(ctx, confirm, attempt, func(isMatch bool) { answers <- isMatch })()
	for needsUser := true; needsUser || needsPeer; {
		select {
		case isMatch := <-answers:
			if !isMatch {
				return ErrDigitsDiffer
			}
			needsUser = false
		case m, ok := <-p.messages:
			if !ok {
				return p.err
			}
			if m.Type != typeConfirm || !needsPeer {
				return ErrProtocol
			}
			needsPeer = false
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return context.Cause(ctx)
}
