// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
)

// greeting is what the ends of a rail tell each other: the target over TLS, before both
// leave it, the other one in its first frame. Later builds may say more.
//
//	 0 features u32   4 place [16]byte   20 socket [16]byte   36 token [16]byte
//	52 length u16 of what follows: how to reach the port to the RDMA fabric, if there is one
type greeting struct {
	features uint32
	place    [16]byte // the same for processes that can share memory; zero: with nobody
	shmPeer
	port []byte
}

const (
	greetingBytes = 52
	maxGreeting   = 4 << 10

	// featureClear: payloads may travel in the clear. They do where both ends allow it.
	featureClear = 1 << 0
	// featureUnsummed: payloads that travel in the clear need no checksum but TCP's. Making
	// it and comparing it takes a quarter of the time that they take.
	featureUnsummed = 1 << 2
	// featureShows: payloads for a process of the same host may stay where they are.
	featureShows = 1 << 1
	// featurePieces: payloads that are encrypted may come in pieces.
	featurePieces = 1 << 3
)

func (g *greeting) encode() []byte {
	b := binary.LittleEndian.AppendUint32(nil, g.features)
	b = append(b, g.place[:]...)
	b = append(b, g.socket[:]...)
	b = append(b, g.token[:]...)
	if len(g.port) == 0 {
		return b
	}
	return append(binary.LittleEndian.AppendUint16(b, uint16(len(g.port))), g.port...)
}

func parseGreeting(b []byte) (g greeting, err error) {
	if len(b) < greetingBytes || len(b) > maxGreeting {
		return g, fmt.Errorf("greeting of %d bytes: %w", len(b), ErrMalformed)
	}
	g.features = binary.LittleEndian.Uint32(b)
	g.place, g.socket, g.token = [16]byte(b[4:20]), [16]byte(b[20:36]), [16]byte(b[36:52])
	if more := b[greetingBytes:]; len(more) > 2 {
		n := int(binary.LittleEndian.Uint16(more))
		if n > len(more)-2 {
			return g, fmt.Errorf("greeting with a port of %d bytes in %d: %w", n, len(more), ErrMalformed)
		}
		g.port = more[2 : 2+n]
	}
	return g, nil
}

// greet says g over TLS, behind its length.
func greet(c *tls.Conn, g *greeting) error {
	text := g.encode()
	_, err := c.Write(append(binary.LittleEndian.AppendUint16(nil, uint16(len(text))), text...))
	return err
}

// greeted reads what greet says.
func greeted(c *tls.Conn) (greeting, error) {
	var head [2]byte
	if _, err := io.ReadFull(c, head[:]); err != nil {
		return greeting{}, err
	}
	text := make([]byte, min(binary.LittleEndian.Uint16(head[:]), maxGreeting+1))
	if _, err := io.ReadFull(c, text); err != nil {
		return greeting{}, err
	}
	return parseGreeting(text)
}

// greeting is what this Host says to a peer.
func (h *Host) greeting(peer NodeID) greeting {
	g := greeting{features: featurePieces}
	if h.cfg.Clear {
		g.features |= featureClear | featureUnsummed
		g.port = h.port.greeting(peer)
	}
	if l := h.lends(); l != nil && h.far.remaining(peer) == 0 {
		g.place, g.shmPeer = h.place, l.to(peer)
		g.features |= featureShows
	}
	return g
}

// lends starts giving shared-memory buffers to processes of this host; nil where that is impossible.
func (h *Host) lends() *shmServer {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.lender != nil || h.closed || h.cfg.Apart || h.place == [16]byte{} || h.far.remaining("") > 0 {
		return h.lender
	}
	l, err := newShmServer()
	if err != nil {
		h.log.Warn("processes of this host use the network among themselves", "for", h.far.recordFailure(""), "error", err)
		return nil
	}
	h.lender = l
	h.wg.Go(func() { l.run(h.ctx) })
	return l
}

// agree settles how payloads travel on r from what both ends said.
func (h *Host) agree(r *rail, peer NodeID, ours, their greeting) {
	both := ours.features & their.features
	r.clear, r.summed = both&featureClear != 0, both&featureUnsummed == 0
	r.pieced = both&featurePieces != 0
	r.afterFunc = h.cfg.afterFunc
	l := h.lends()
	if l == nil || ours.place != their.place || ours.place == [16]byte{} {
		if r.clear {
			r.crossing = h.port.newRDMAPath(peer, ours.port, their.port)
		}
		wait := h.far.remaining(peer)
		if their.place == h.place && their.place != [16]byte{} {
			wait = max(wait, h.far.remaining(""))
			if l != nil { // a backoff kept shared memory out of our greeting, and may have ended since
				wait = max(wait, minRenewDelay)
			}
		}
		r.renewDelay = max(wait, h.port.backoffRemaining(peer))
		return
	}
	r.peerMemory = peerMemory{from: &their.shmPeer, fail: func() { h.far.recordFailure(peer) }}
	// Whether or not this end has a shared-memory buffer: the other one counts on it.
	r.sees = both&featureShows != 0
	s, err := l.newBuffer(peer)
	if err != nil {
		h.log.Warn("payloads for a process of this host take the network", "node_id", string(peer), "error", err)
		r.renewDelay = h.far.recordFailure(peer)
		return
	}
	r.shm = s
	if r.sees {
		r.memory = h.cfg.Memory
		r.shareArea = func(a *area) uint32 { return l.shareArea(a, peer) }
	}
}
