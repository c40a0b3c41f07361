// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/zeebo/xxh3"
	"google.golang.org/grpc/mem"
)

// messages has the methods that both ends of a gRPC stream share.
type messages interface {
	SendMsg(m any) error
	RecvMsg(m any) error
}

// grpcStream carries each frame as a gRPC message. It works through proxies, and with peers that do not support
// rails.
type grpcStream struct {
	messages
	chunks *chunkPool
}

func (grpcStream) end() {}

func (grpcStream) maxPayload(uint64) uint64 { return ChunkBytes }

func (grpcStream) refBytes(uint64) uint64 { return 0 }

func (s grpcStream) send(f *frame) error {
	if f.withPayload != nil {
		b := s.chunks.Get(headerBytes + int(f.header.payload))
		if f.usePayload(nil, func(p []byte) {
			f.header.sum = xxh3.Hash((*b)[headerBytes : headerBytes+copy((*b)[headerBytes:], p)]) // of the copy: the region may be written meanwhile
		}) {
			f.header.put(*b)
			return s.SendMsg(&rawMessage{mem.BufferSlice{mem.NewBuffer(b, s.chunks)}})
		}
		s.chunks.Put(b)
	}
	return s.SendMsg(f.message())
}

func (s grpcStream) receive() (*arrival, error) {
	var m rawMessage
	if err := s.RecvMsg(&m); err != nil {
		return nil, err
	}
	a := &arrival{payload: &m}
	var raw [replyBytes + maxMessage]byte
	n := copyPrefix(raw[:], m.buffers)
	if n > 5 && (frameKind(raw[5]) == kindAck || frameKind(raw[5]) == kindRefusal) {
		if m.buffers.Len() > len(raw) {
			a.err = fmt.Errorf("reply of %d bytes: %w", m.buffers.Len(), ErrMalformed)
			return a, nil
		}
		r, err := parseReply(raw[:n])
		a.reply, a.err = &r, err
		return a, nil
	}
	a.header, a.err = parseHeader(raw[:min(n, headerBytes)], m.buffers.Len())
	return a, nil
}

// openGRPC opens a gRPC stream to the target.
func (l *link) openGRPC(ctx context.Context) ([]stream, error) {
	if l.conn == nil {
		c, err := l.host.newConn(l.target, l.dial)
		if err != nil {
			return nil, err
		}
		l.conn = c
	}
	method := methodWrite
	if l.reads {
		method = methodRead
	}
	st, err := l.conn.NewStream(ctx, frameStream(), method, frameCallOptions()...)
	if err != nil {
		return nil, err
	}
	s := grpcStream{st, &l.host.chunks}
	if !l.reads {
		if err := s.send(&frame{header: l.hello()}); err != nil && !errors.Is(err, io.EOF) { // after io.EOF, the receiving goroutine gets the cause
			return nil, err
		}
	}
	return []stream{s}, nil
}

// message converts the frame to a gRPC message and releases its hold. Large pieces are referenced. Small ones are
// copied after the header, because gRPC would not report their release.
func (f *frame) message() *rawMessage {
	if f.reply != nil {
		return &rawMessage{mem.BufferSlice{mem.SliceBuffer(f.reply.encode())}}
	}
	if len(f.pieces) > 0 || f.header.kind == kindChunk {
		f.header.sum = f.sum()
	}
	head := make([]byte, headerBytes, headerBytes+64)
	f.header.put(head)
	out := make(mem.BufferSlice, 0, 1+len(f.pieces))
	for _, p := range f.pieces {
		if f.hold == nil || mem.IsBelowBufferPoolingThreshold(len(p)) {
			head = append(head, p...)
			continue
		}
		out = append(out, mem.SliceBuffer(head))
		f.hold.lend(1)
		out = append(out, mem.NewBuffer(&p, f.hold))
		head = nil
	}
	if len(head) > 0 {
		out = append(out, mem.SliceBuffer(head))
	}
	f.release()
	return &rawMessage{buffers: out}
}
