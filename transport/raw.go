// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"encoding/binary"
	"io"
	"net"
)

// Carrier is what moves the frames between two nodes.
type Carrier string

// The carriers. RawTCP moves no transfers: it is what a Probe of another is
// compared with, the bytes of the probe alone on an authenticated connection.
const (
	Best        Carrier = "" // that the two nodes agree on
	Shared      Carrier = "shared memory"
	Encrypted   Carrier = "encrypted"
	Unencrypted Carrier = "unencrypted"
	RDMA        Carrier = "UCX"
	GRPC        Carrier = "gRPC"
	RawTCP      Carrier = "raw TCP"
)

// carrier is what a rail does with payloads.
func (r *rail) carrier() Carrier {
	switch {
	case r.shm != nil:
		return Shared
	case r.crossing.ready():
		return RDMA
	case r.clear:
		return Unencrypted
	}
	return Encrypted
}

// bareStream sends the payloads of a probe as they are, each behind its length, and gets
// the number of bytes so far.
type bareStream struct{ *rail }

func (s bareStream) most(uint64) uint64 { return ChunkBytes }

func (s bareStream) send(f *frame) error {
	parts := append(net.Buffers{binary.LittleEndian.AppendUint32(nil, f.header.payload)}, f.pieces...)
	_, err := parts.WriteTo(s.conn)
	return err
}

func (s bareStream) receive() (*arrival, error) {
	var taken [8]byte
	_, err := io.ReadFull(s.conn, taken[:])
	return &arrival{payload: empty{}, reply: &reply{kind: kindAck, position: binary.LittleEndian.Uint64(taken[:])}}, err
}

// openRaw opens one connection that leaves encryption behind.
func (h *Host) openRaw(ctx context.Context, to target) ([]stream, error) {
	if h.cfg.Secure == nil {
		return nil, ErrNoRails
	}
	r, err := h.openRail(ctx, to, newOrder(), header{kind: kindHello, offset: helloRaw}, nil)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, r.interrupt)
	return []stream{bareStream{r}}, nil
}

// takeRaw is the other end of a bareStream. It reads what r has read ahead first.
func takeRaw(r *rail) error {
	buf := make([]byte, ChunkBytes)
	var taken uint64
	for {
		var head [4]byte
		if _, err := io.ReadFull(r.reader, head[:]); err != nil {
			return err
		}
		n := binary.LittleEndian.Uint32(head[:])
		if n > ChunkBytes {
			return ErrMalformed
		}
		if _, err := io.ReadFull(r.reader, buf[:n]); err != nil {
			return err
		}
		taken += uint64(n)
		if _, err := r.conn.Write(binary.LittleEndian.AppendUint64(nil, taken)); err != nil {
			return err
		}
	}
}
