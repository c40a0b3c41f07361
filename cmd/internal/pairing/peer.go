// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"bufio"
	"context"
	"crypto/tls"
	"encoding/json/v2"
	"errors"
	"time"

	"github.com/distorch/distorch/transport/identity"
)

const (
	maxMessageBytes = 8 << 10
	// messageTimeout limits each step that needs no user.
	messageTimeout = 10 * time.Second
)

// The message types in protocol order. Either side may send typeAbort at any time.
const (
	typeCommit  = "commit"  // from the new PC: Name, and the SHA-256 of its nonce as Value
	typeNonce   = "nonce"   // from the inviter: Name, and its nonce as Value
	typeReveal  = "reveal"  // from the new PC: its nonce as Value
	typeConfirm = "confirm" // from the new PC
	typeToken   = "token"   // from the inviter: Token
	typeJoined  = "joined"  // from the new PC: its node's Name
	typeAbort   = "abort"   // Reason
)

// message is one line of JSON on a pairing connection.
type message struct {
	Type   string `json:"type"`
	Name   string `json:"name,omitempty"`
	Value  []byte `json:"value,omitempty"`
	Token  string `json:"token,omitempty"`
	Reason Reason `json:"reason,omitempty"`
}

// parseMessage decodes and validates a line. It returns an abort message as its Reason, and ErrProtocol for
// an invalid line.
func parseMessage(line []byte) (message, error) {
	var m message
	if json.Unmarshal(line, &m) != nil {
		return message{}, ErrProtocol
	}
	hasName, hasValue := identity.ValidName(m.Name) == nil, len(m.Value) == nonceBytes
	var isValid bool
	switch m.Type {
	case typeCommit, typeNonce:
		isValid = hasName && hasValue
	case typeReveal:
		isValid = hasValue
	case typeJoined:
		isValid = hasName
	case typeConfirm, typeToken:
		isValid = true
	case typeAbort:
		return message{}, m.Reason
	}
	if !isValid {
		return message{}, ErrProtocol
	}
	return m, nil
}

// peer is a connection to the other PC. It reads in the background, so that an abort is noticed while the
// user compares the digits.
type peer struct {
	conn     *tls.Conn
	messages chan message // closed at the first error
	err      error        // valid after messages is closed
}

// newPeer takes ownership of a connection. The caller must call close.
func newPeer(conn *tls.Conn) *peer {
	p := &peer{conn: conn, messages: make(chan message)}
	go func() {
		defer close(p.messages)
		p.err = p.readMessages()
	}()
	return p
}

func (p *peer) readMessages() error {
	reader := bufio.NewReaderSize(p.conn, maxMessageBytes)
	for {
		line, err := reader.ReadSlice('\n')
		if errors.Is(err, bufio.ErrBufferFull) {
			return ErrProtocol
		}
		if err != nil {
			return ErrAborted
		}
		m, err := parseMessage(line)
		if err != nil {
			return err
		}
		p.messages <- m
	}
}

// send writes a message. The next receive reports a broken connection, with the peer's reason if it sent one.
func (p *peer) send(m message) {
	if line, err := json.Marshal(m); err == nil {
		_ = p.conn.SetWriteDeadline(time.Now().Add(messageTimeout))
		_, _ = p.conn.Write(append(line, '\n'))
	}
}

// receive returns the next message, or ErrProtocol if it has another type.
func (p *peer) receive(ctx context.Context, messageType string, timeout time.Duration) (message, error) {
	select {
	case m, ok := <-p.messages:
		if !ok {
			return message{}, p.err
		}
		if m.Type != messageType {
			return message{}, ErrProtocol
		}
		return m, nil
	case <-time.After(timeout):
		return message{}, ErrTimeout
	case <-ctx.Done():
		return message{}, context.Cause(ctx)
	}
}

// close sends the reason for err unless err is nil, closes the connection and waits for the reader.
func (p *peer) close(err error) {
	if err != nil {
		p.send(message{Type: typeAbort, Reason: findReason(err)})
	}
	_ = p.conn.Close()
	for range p.messages {
	}
}
