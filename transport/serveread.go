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

// serveRead answers the requests of one gRPC stream. gRPC lets SendMsg wait while a
// message of the stream is not on its way, so a stream keeps two chunks at most.
func (h *Host) serveRead(s grpc.ServerStream) error {
	p, err := h.peerOf(s.Context())
	if err != nil {
		return err
	}
	h.mu.Lock()
	g := h.newGiver(p)
	h.mu.Unlock()
	st := grpcStream{s, &h.chunks}
	var wg sync.WaitGroup
	defer wg.Wait()
	defer g.end()
	wg.Go(func() { g.give(st) })
	if err := pump(st, g.accept); !errors.Is(err, io.EOF) {
		return err
	}
	return nil
}

// giver answers the READs of one session, in order. One that is refused is answered and
// the session goes on.
type giver struct {
	host    *Host
	peer    Peer
	traffic *traffic

	// Of a session of rails.
	key        linkKey
	generation uint64
	order      *order
	rails      int // guarded by the Host's mutex

	mu     sync.Mutex
	work   sync.Cond
	asked  []*asked
	number uint64 // of the last frame that was taken for the session
	ended  bool
}

// asked is a READ that is not answered completely.
type asked struct {
	header header // its position moves
	region *Region
	err    error // why it is refused
}

// newGiver needs the Host's mutex.
func (h *Host) newGiver(p Peer) *giver {
	g := &giver{host: h, peer: p, traffic: h.with(p.Node)}
	g.work.L = &g.mu
	return g
}

func (g *giver) end() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.ended = true
	g.work.Broadcast()
	if g.order != nil {
		g.order.end()
	}
}

// accept takes a request, or takes it back.
func (g *giver) accept(a *arrival) (func(payload) error, error) {
	q := &asked{header: a.header, err: a.err}
	if q.err == nil && q.header.kind == kindRead {
		q.region, q.err = g.host.readable(g.peer, &q.header)
	} else if q.err == nil && q.header.kind != kindAbort {
		q.err = fmt.Errorf("frame of kind %d: %w", q.header.kind, ErrUnexpectedFrame)
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if q.err == nil && q.header.kind == kindAbort {
		g.drop(q.header.transfer)
		return nil, nil
	}
	for len(g.asked) >= maxOutstanding && !g.ended { // ours never ask for more
		g.work.Wait()
	}
	g.asked = append(g.asked, q)
	g.work.Broadcast()
	return nil, nil
}

// drop needs the mutex.
func (g *giver) drop(transfer uint64) {
	g.asked = slices.DeleteFunc(g.asked, func(q *asked) bool { return q.header.transfer == transfer })
}

// next waits for the next frame; nil at the end.
func (g *giver) next(st stream) *frame {
	g.mu.Lock()
	defer g.mu.Unlock()
	for len(g.asked) == 0 && !g.ended {
		g.work.Wait()
	}
	if g.ended {
		return nil
	}
	q := g.asked[0]
	g.number++
	f := &frame{number: g.number}
	if q.err != nil {
		r := refusal(q.header.transfer, q.header.position, q.err)
		f.reply = &r
	} else {
		at, left := q.header.position, q.header.total-q.header.position
		n := min(left, st.most(q.header.total))
		if shown := q.region.refBytes(st, left); shown > 0 {
			n = shown
		}
		f.header = header{
			kind: kindChunk, payload: uint32(n), transfer: q.header.transfer, region: q.header.region,
			offset: q.header.offset, position: at, total: q.header.total,
		}
		f.header.mark()
		f.lend = func(by interrupter, use func([]byte)) error {
			return q.region.lend(q.header.offset+at, int(n), by, use)
		}
		f.keep = func(by interrupter) (*area, uint64, func()) { return q.region.keep(q.header.offset+at, by) }
		q.header.position += n
	}
	if q.err != nil || q.header.position == q.header.total {
		g.asked = slices.Delete(g.asked, 0, 1)
		g.work.Broadcast()
	}
	return f
}

// give sends on one stream until it or the session ends.
func (g *giver) give(st stream) {
	for f := g.next(st); f != nil; f = g.next(st) {
		if err := st.send(f); err != nil {
			g.end() // accept may wait for an answer to be sent
			return  // the reader learns why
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

// readable finds the region of a request and checks the request against it.
func (h *Host) readable(p Peer, hd *header) (*Region, error) {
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
