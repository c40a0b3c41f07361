// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/transport/identity"
)

// acceptJoin starts Join against a server of the test, and returns the server's end of the connection.
func (f *fixture) acceptJoin(cfg *tls.Config) (*side, *tls.Conn) {
	ln := f.listen()
	attic := f.joinAt(ln.Addr().String(), "attic")
	conn := tls.Server(must(ln.Accept()), cfg)
	f.Cleanup(func() { conn.Close() })
	conn.Handshake()
	return attic, conn
}

func (f *fixture) anonymousTLS(protocols ...string) *tls.Config {
	return &tls.Config{GetCertificate: f.creds.ServerTLS(nil).GetCertificate, NextProtos: protocols}
}

// TestRelayChangesTheDigits terminates TLS on loopback, and forwards every message unchanged. Both PCs see
// the same nonces, so only the exporter can reveal the relay. Two rounds match by chance once in 10^12.
func TestRelayChangesTheDigits(t *testing.T) {
	f := newFixture(t.Context(), t)
	den, hasDiffered := f.invite(), false
	for range 2 {
		attic, front := f.acceptJoin(f.anonymousTLS(identity.ALPNPair))
		back := must(tls.Dial("tcp", f.address, &tls.Config{InsecureSkipVerify: true, NextProtos: []string{identity.ALPNPair}}))
		t.Cleanup(func() { back.Close() })
		f.wg.Go(func() { io.Copy(front, back) })
		f.wg.Go(func() { io.Copy(back, front) })
		hasDiffered = (<-den.shown).Digits != (<-attic.shown).Digits || hasDiffered
		den.answer <- false
		f.requireError(<-attic.done, ErrDigitsDiffer)
		f.requireNothingStored(attic)
	}
	if !hasDiffered {
		t.Error("both PCs show the same digits through a relay")
	}
}

func TestDigitsFollowTheReference(t *testing.T) {
	simulate(t, func(f *fixture) {
		den, own := f.invite(), newNonce()
		p, theirs := f.commit(own)
		p.send(message{Type: typeReveal, Value: own})
		state := p.conn.ConnectionState()
		material := must(state.ExportKeyingMaterial("EXPERIMENTAL-distorch-pair/1", slices.Concat(own, theirs), 8))
		want := fmt.Sprintf("%06d", binary.BigEndian.Uint64(material)%1e6)
		if got := (<-den.shown).Digits; got != want[:3]+" "+want[3:] {
			f.Errorf("got %s, want %s", got, want)
		}
	})
}

func TestInvalidFirstMessageUsesNoAttempt(t *testing.T) {
	simulate(t, func(f *fixture) {
		den, value := f.invite(), newNonce()
		for _, m := range []message{
			{},
			{Type: typeReveal, Value: value},
			{Type: typeConfirm},
			{Type: typeJoined, Name: "attic"},
			{Type: typeCommit, Name: "attic", Value: value[1:]},
			{Type: typeCommit, Name: "<b>attic</b>", Value: value},
			{Type: typeCommit, Name: "attic\x1b[2J", Value: value},
			{Type: typeCommit, Name: strings.Repeat("a", 254), Value: value},
			{Type: typeCommit, Name: "attic", Value: value, Token: strings.Repeat("a", 8<<10)},
		} {
			p := f.dial()
			p.send(m)
			f.requireAbort(p, ErrProtocol)
		}
		f.requirePairing(den, f.join())
	})
}

func TestInviterRejectsWrongSequences(t *testing.T) {
	nonce := newNonce()
	reveal, confirm := message{Type: typeReveal, Value: nonce}, message{Type: typeConfirm}
	for name, c := range map[string]struct {
		messages []message
		want     error
	}{
		"no reveal":           {nil, ErrTimeout},
		"another nonce":       {[]message{{Type: typeReveal, Value: newNonce()}}, ErrProtocol},
		"second commitment":   {[]message{{Type: typeCommit, Name: "attic", Value: nonce}}, ErrProtocol},
		"early confirmation":  {[]message{confirm, reveal}, ErrProtocol},
		"second reveal":       {[]message{reveal, reveal}, ErrProtocol},
		"second confirmation": {[]message{reveal, confirm, confirm}, ErrProtocol},
		"early success":       {[]message{reveal, {Type: typeJoined, Name: "attic"}}, ErrProtocol},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, func(f *fixture) {
				den := f.invite()
				p, _ := f.commit(nonce)
				for _, m := range c.messages {
					p.send(m)
				}
				f.requireAbort(p, c.want)
				f.requireError(<-den.failures, c.want)
			})
		})
	}
}

func TestJoinRejectsWrongSequences(t *testing.T) {
	simulate(t, func(f *fixture) {
		nonce := message{Type: typeNonce, Name: "den", Value: newNonce()}
		token := message{Type: typeToken, Token: must(must(f.creds.NewToken([]string{f.address})).Text())}
		for i, messages := range [][]message{
			{token},
			{nonce, token},
			{nonce, nonce},
			{nonce, {Type: typeConfirm}},
			{{Type: typeNonce, Name: "<b>den</b>", Value: nonce.Value}},
			{{Type: typeNonce, Name: "den"}},
			{{Type: typeAbort, Reason: "text for the user"}},
		} {
			attic, conn := f.acceptJoin(f.anonymousTLS(identity.ALPNPair))
			p := newPeer(conn)
			must(p.receive(f.ctx, typeCommit, time.Second))
			_, err := p.receive(f.ctx, typeReveal, time.Second)
			f.requireError(err, ErrTimeout) // the nonce stays secret until the inviter has sent its own
			for _, m := range messages {
				p.send(m)
			}
			if err := <-attic.done; fmt.Sprint(err) != ErrProtocol.Error() {
				f.Errorf("sequence %d: %v", i, err)
			}
			p.close(nil)
			f.requireNothingStored(attic)
		}
	})
}

func TestAddressWithoutPairing(t *testing.T) {
	simulate(t, func(f *fixture) {
		olderCoordinator := f.creds.ServerTLSWithWeb([]string{identity.ALPNBulk, identity.ALPNControl, identity.ALPNGossip})
		for _, cfg := range []*tls.Config{olderCoordinator, f.anonymousTLS()} {
			attic, _ := f.acceptJoin(cfg)
			f.requireError(<-attic.done, ErrNotInviting)
		}
		unresponsive := f.listen()
		f.requireError(<-f.joinAt(unresponsive.Addr().String(), "attic").done, ErrUnreachable)
	})
}

func FuzzParseMessage(f *testing.F) {
	f.Add(`{"type":"commit","name":"attic","value":"` + strings.Repeat("A", 43) + `="}`)
	f.Add(`{"type":"joined","name":"<b>"}`)
	f.Add(`{"type":"abort"}`)
	f.Add(`{"type":`)
	f.Fuzz(func(t *testing.T, line string) {
		m, err := parseMessage([]byte(line))
		isNameShown := slices.Contains([]string{typeCommit, typeNonce, typeJoined}, m.Type)
		if err == nil && (m.Type == "" || m.Type == typeAbort || isNameShown && identity.ValidName(m.Name) != nil) {
			t.Errorf("accepted %+v", m)
		}
	})
}
