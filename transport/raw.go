// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"encoding/binary"
	"io"
	"net"
)

// Carrier is a mechanism that moves frames between two nodes.
type Carrier string

// The carriers. RawTCP carries no transfers. It is the baseline for probes, and sends only their bytes on an
// authenticated connection.
const (
	Best        Carrier = "" // the one that the two nodes negotiate
	Shared      Carrier = "shared memory"
	Encrypted   Carrier = "encrypted"
	Unencrypted Carrier = "unencrypted"
	RDMA        Carrier = "UCX"
	GRPC        Carrier = "gRPC"
	RawTCP      Carrier = "raw TCP"
)

// carrier returns the carrier of the rail's payloads.
func (r *rail) carrier() Carrier {
	switch {
	case r.shm != nil:
		return Shared
	case r.rdma.isReady():
		return RDMA
	case r.clear:
		return Unencrypted
	}
	return Encrypted
}

// rawProbeStream sends a probe's payloads with only a length prefix, and receives the running total of bytes.
type rawProbeStream struct{ *rail }

func (s rawProbeStream) maxPayload(uint64) uint64 { return ChunkBytes }

func (s rawProbeStream) send(f *frame) error {
	parts := append(net.Buffers{binary.LittleEndian.AppendUint32(nil, f.header.payload)}, f.pieces...)
	_, err := parts.WriteTo(s.conn)
	return err
}

func (s rawProbeStream) receive() (*arrival, error) {
	var taken [8]byte
	_, err := io.ReadFull(s.conn, taken[:])
	return &arrival{payload: emptyPayload{}, reply: &reply{kind: kindAck, position: binary.LittleEndian.Uint64(taken[:])}}, err
}

// openRaw opens one connection that is unencrypted after its handshake.
func (h *Host) openRaw(ctx context.Context, to target) ([]stream, error) {
	if h.cfg.Secure == nil {
		return nil, ErrNoRails
	}
	r, err := h.openRail(ctx, to, newSequencer(), header{kind: kindHello, offset: helloRaw}, nil)
	if err != nil {
		return nil, err
	}
	context.AfterFunc(ctx, r.interrupt)
	return []stream{rawProbeStream{r}}, nil
}

// serveRaw is the receiving end of a rawProbeStream. It starts with the bytes that r has buffered.
func serveRaw(r *rail) error {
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
