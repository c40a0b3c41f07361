// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"errors"
	"fmt"
	"io"
	"slices"
	"sync"

	"google.golang.org/grpc"
)

// serveRead answers the READs of one gRPC stream. SendMsg blocks while an earlier message is unsent, so a stream
// holds at most two chunks.
func (h *Host) serveRead(s grpc.ServerStream) error {
	p, err := h.peerOf(s.Context())
	if err != nil {
		return err
	}
	h.mu.Lock()
	g := h.newReadSession(p)
	h.mu.Unlock()
	st := grpcStream{s, &h.chunks}
	var wg sync.WaitGroup
	defer wg.Wait()
	defer g.end()
	wg.Go(func() { g.sendChunks(st) })
	if err := receiveLoop(st, g.accept); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// readSession answers the READs of one session in order. The session continues after a refused READ.
type readSession struct {
	host    *Host
	peer    Peer
	traffic *traffic

	// These are set only for a session on rails.
	key        linkKey
	generation uint64
	order      *sequencer
	rails      int // guarded by the Host's mutex

	mu      sync.Mutex
	work    sync.Cond
	pending []*pendingRead
	number  uint64 // of the last frame that was taken for the session
	ended   bool
}

// pendingRead is a READ that is not answered completely.
type pendingRead struct {
	header header // its position advances with each chunk
	region *Region
	err    error // why it is refused
}

// newReadSession needs the Host's mutex.
func (h *Host) newReadSession(p Peer) *readSession {
	g := &readSession{host: h, peer: p, traffic: h.trafficOf(p.Node)}
	g.work.L = &g.mu
	return g
}

func (g *readSession) end() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.ended = true
	g.work.Broadcast()
	if g.order != nil {
		g.order.end()
	}
}

// accept queues a READ, or removes an aborted one.
func (g *readSession) accept(a *arrival) (func(payload) error, error) {
	q := &pendingRead{header: a.header, err: a.err}
	if q.err == nil && q.header.kind == kindRead {
		q.region, q.err = g.host.findReadable(g.peer, &q.header)
	} else if q.err == nil && q.header.kind != kindAbort {
		q.err = fmt.Errorf("frame of kind %d: %w", q.header.kind, ErrUnexpectedFrame)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if q.err == nil && q.header.kind == kindAbort {
		g.drop(q.header.transfer)
		return nil, nil
	}
	for len(g.pending) >= maxOutstanding && !g.ended { // a correct peer never exceeds this
		g.work.Wait()
	}
	g.pending = append(g.pending, q)
	g.work.Broadcast()
	return nil, nil
}

// drop removes a READ from the queue. It needs the mutex.
func (g *readSession) drop(transfer uint64) {
	g.pending = slices.DeleteFunc(g.pending, func(q *pendingRead) bool { return q.header.transfer == transfer })
}

// next waits for the next frame. It returns nil when the session has ended.
func (g *readSession) next(st stream) *frame {
	g.mu.Lock()
	defer g.mu.Unlock()
	for len(g.pending) == 0 && !g.ended {
		g.work.Wait()
	}
	if g.ended {
		return nil
	}
	q := g.pending[0]
	g.number++
	f := &frame{number: g.number}
	if q.err != nil {
		r := refusal(q.header.transfer, q.header.position, q.err)
		f.reply = &r
	} else {
		at, left := q.header.position, q.header.total-q.header.position
		n := min(left, st.maxPayload(q.header.total))
		if refBytes := q.region.refBytes(st, left); refBytes > 0 {
			n = refBytes
		}
		f.header = header{
			kind: kindChunk, payload: uint32(n), transfer: q.header.transfer, region: q.header.region,
			offset: q.header.offset, position: at, total: q.header.total,
		}
		f.header.setFlags()
		f.withPayload = func(by interrupter, use func([]byte)) error {
			return q.region.withBytes(q.header.offset+at, int(n), by, use)
		}
		f.pin = func(by interrupter) (*area, uint64, func()) { return q.region.pin(q.header.offset+at, by) }
		q.header.position += n
	}
	if q.err != nil || q.header.position == q.header.total {
		g.pending = slices.Delete(g.pending, 0, 1)
		g.work.Broadcast()
	}
	return f
}

// sendChunks sends on one stream until it or the session ends.
func (g *readSession) sendChunks(st stream) {
	for f := g.next(st); f != nil; f = g.next(st) {
		if err := st.send(f); err != nil {
			g.end() // accept may wait for an answer to be sent
			return  // the receiving side gets the error
		}
		if f.reply != nil {
			g.mu.Lock()
			g.drop(f.reply.transfer)
			g.mu.Unlock()
			continue
		}
		g.traffic.sent.Add(uint64(f.header.payload))
	}
}

// findReadable finds the region of a request and checks the request against it.
func (h *Host) findReadable(p Peer, hd *header) (*Region, error) {
	h.mu.Lock()
	region := h.regions[hd.region]
	h.mu.Unlock()
	if region == nil {
		return nil, fmt.Errorf("region %d: %w", hd.region, ErrUnknownRegion)
	}
	if err := region.check(p, hd); err != nil {
		return nil, err
	}
	if !region.info.Readable {
		return nil, fmt.Errorf("region %d: %w", hd.region, ErrNotReadable)
	}
	return region, nil
}
