// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"io"
	"time"
)

// pieceBytes is the unit in which a payload is encrypted, sent, received and decrypted, so that it stays in a core's
// cache. A longer payload is not read before its turn, and the other rails need not wait until it has arrived.
const pieceBytes = 256 << 10

// recordSendTime records whether a long payload was slow to send. On a slow link, payloads are encrypted whole instead of in
// pieces, so that a cancellation need not wait for the network.
func (r *rail) recordSendTime(f *frame, began time.Time) {
	if f.header.payload > pieceBytes {
		r.slow.Store(time.Since(began) > sourceGrace/2)
	}
}

// writePieces sends the payload directly from its source buffers, in messages of pieceBytes.
func (r *rail) writePieces(b []byte, f *frame) error {
	r.sending.Lock()
	defer r.sending.Unlock()
	defer r.recordSendTime(f, time.Now())
	b, err := r.out.seal(b, f.head(modeDirect))
	for rest := f.pieces; err == nil && len(rest) > 0; b = b[:0] {
		var piece []byte
		if piece, rest = nextPiece(b, rest); len(piece) == 0 {
			continue
		}
		if b, err = r.out.seal(b, piece); err == nil {
			_, err = r.conn.Write(b)
		}
		if err == nil {
			r.markActive()
		}
	}
	return err
}

// nextPiece returns the next pieceBytes of a payload, and the rest. It copies non-contiguous bytes to the end of b, where
// they are encrypted in place.
func nextPiece(b []byte, from [][]byte) (piece []byte, rest [][]byte) {
	first := from[0]
	if len(first) > pieceBytes {
		rest = append([][]byte{first[pieceBytes:]}, from[1:]...)
		return first[:pieceBytes], rest
	}
	if len(first) == pieceBytes || len(from) == 1 {
		return first, from[1:]
	}
	piece = b[len(b):]
	for len(from) > 0 && len(piece) < pieceBytes {
		n := min(len(from[0]), pieceBytes-len(piece))
		piece = append(piece, from[0][:n]...)
		if n == len(from[0]) {
			from = from[1:]
		} else {
			from = append([][]byte{from[0][n:]}, from[1:]...)
		}
	}
	return piece, from
}

// piecewisePayload is a payload of writePieces that has not been read.
type piecewisePayload struct {
	rail *rail
	left int // bytes of the payload
}

func (p *piecewisePayload) copyTo(_ *header, dst []byte) error {
	b := p.rail.chunks.Get(pieceBytes + sealBytes)
	defer p.rail.chunks.Put(b)
	for len(dst) > 0 {
		n := min(len(dst), pieceBytes)
		sealed := (*b)[:n+sealBytes]
		if _, err := io.ReadFull(p.rail.reader, sealed); err != nil {
			p.left = 0
			return err
		}
		p.rail.markActive()
		nonce, err := p.rail.in.nextNonce()
		if err != nil {
			return err
		}
		p.left -= n
		if err := p.rail.in.open(dst[:n], sealed, nonce); err != nil {
			return err
		}
		dst = dst[n:]
	}
	return nil
}

func (p *piecewisePayload) interrupt() { p.rail.interrupt() }

// free discards the unread bytes. If that fails, so does the next read.
func (p *piecewisePayload) free() {
	for p.left > 0 {
		n := min(p.left, pieceBytes)
		p.left -= n
		if _, err := p.rail.in.nextNonce(); err != nil {
			return
		}
		if _, err := p.rail.reader.Discard(n + sealBytes); err != nil {
			return
		}
	}
}
