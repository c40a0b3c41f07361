// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"crypto/aes"
	"crypto/cipher"
	"crypto/tls"
	"encoding/binary"
	"fmt"
)

const (
	sealBytes = 16 // size of the authentication tag
	// messagesPerKey limits the data under one key to 2^40 bytes.
	messagesPerKey = 1 << 20
)

// sealer encrypts the messages of one direction of a connection with AES-GCM, or
// decrypts them. The nonce is the number of the message; keys come from the TLS
// connection that both ends authenticated.
type sealer struct {
	session *tls.ConnectionState
	label   string
	aead    cipher.AEAD
	count   uint64 // messages so far
}

func newSealer(session *tls.ConnectionState, server bool) sealer {
	if server {
		return sealer{session: session, label: "EXPORTER-distorch-bulk-server"}
	}
	return sealer{session: session, label: "EXPORTER-distorch-bulk-client"}
}

// nextNonce returns the nonce of the next message, and derives a new key when one is due.
func (s *sealer) nextNonce() ([]byte, error) {
	if s.count%messagesPerKey == 0 {
		key, err := s.session.ExportKeyingMaterial(s.label, binary.BigEndian.AppendUint64(nil, s.count/messagesPerKey), 16)
		if err != nil {
			return nil, fmt.Errorf("derive a key for bulk frames: %w", err)
		}
		block, err := aes.NewCipher(key)
		if err != nil {
			return nil, err
		}
		if s.aead, err = cipher.NewGCM(block); err != nil {
			return nil, err
		}
	}
	var nonce [12]byte
	binary.BigEndian.PutUint64(nonce[4:], s.count)
	s.count++
	return nonce[:], nil
}

// seal appends the encrypted message to b.
func (s *sealer) seal(b, message []byte) ([]byte, error) {
	nonce, err := s.nextNonce()
	if err != nil {
		return b, err
	}
	return s.aead.Seal(b, nonce, message, nil), nil
}

// open decrypts the latest message into dst, whose capacity must hold the plain text.
func (s *sealer) open(dst, sealed, nonce []byte) error {
	if _, err := s.aead.Open(dst[:0], nonce, sealed, nil); err != nil {
		return errPayload
	}
	return nil
}
