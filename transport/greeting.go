// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"crypto/tls"
	"encoding/binary"
	"fmt"
	"io"
)

// greeting announces the capabilities of one end of a rail. The target sends it over TLS, before both ends stop using
// TLS records. The dialling end sends it in its first frame. Later builds may append fields.
//
//	 0 features u32   4 place [16]byte   20 socket [16]byte   36 token [16]byte
//	52 length u16, then the RDMA version and address, if any
type greeting struct {
	features  uint32
	shmDomain [16]byte // equal for processes that can share memory; zero if sharing is off
	shmPeer
	rdmaAddress []byte
}

const (
	greetingBytes = 52
	maxGreeting   = 4 << 10

	// featureClear allows unencrypted payloads, which rely on TCP's checksum. Both ends must set it.
	featureClear = 1 << 0
	// featureShmRefs allows passing payloads by reference to a process on the same host.
	featureShmRefs = 1 << 1
	// featurePieces allows sending encrypted payloads in pieces.
	featurePieces = 1 << 3
)

func (g *greeting) encode() []byte {
	b := binary.LittleEndian.AppendUint32(nil, g.features)
	b = append(b, g.shmDomain[:]...)
	b = append(b, g.socket[:]...)
	b = append(b, g.token[:]...)
	if len(g.rdmaAddress) == 0 {
		return b
	}
	return append(binary.LittleEndian.AppendUint16(b, uint16(len(g.rdmaAddress))), g.rdmaAddress...)
}

func parseGreeting(b []byte) (g greeting, err error) {
	if len(b) < greetingBytes || len(b) > maxGreeting {
		return g, fmt.Errorf("greeting of %d bytes: %w", len(b), ErrMalformed)
	}
	g.features = binary.LittleEndian.Uint32(b)
	g.shmDomain, g.socket, g.token = [16]byte(b[4:20]), [16]byte(b[20:36]), [16]byte(b[36:52])
	if more := b[greetingBytes:]; len(more) > 2 {
		n := int(binary.LittleEndian.Uint16(more))
		if n > len(more)-2 {
			return g, fmt.Errorf("greeting with a port of %d bytes in %d: %w", n, len(more), ErrMalformed)
		}
		g.rdmaAddress = more[2 : 2+n]
	}
	return g, nil
}

// writeGreeting writes a length-prefixed greeting over TLS.
func writeGreeting(c *tls.Conn, g *greeting) error {
	text := g.encode()
	_, err := c.Write(append(binary.LittleEndian.AppendUint16(nil, uint16(len(text))), text...))
	return err
}

// readGreeting reads a greeting that writeGreeting has sent.
func readGreeting(c *tls.Conn) (greeting, error) {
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

// greeting returns this Host's greeting for a peer.
func (h *Host) greeting(peer NodeID) greeting {
	g := greeting{features: featurePieces}
	if h.cfg.Clear {
		g.features |= featureClear
		g.rdmaAddress = h.rdma.greeting(peer)
	}
	if l := h.ensureShmServer(); l != nil && h.shmBackoffs.remaining(peer) == 0 {
		g.shmDomain, g.shmPeer = h.shmDomain, l.accessFor(peer)
		g.features |= featureShmRefs
	}
	return g
}

// ensureShmServer returns the server of shared-memory buffers, and starts it if necessary. It returns nil if shared memory is
// unavailable.
func (h *Host) ensureShmServer() *shmServer {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.shmServer != nil || h.closed || h.cfg.Apart || h.shmDomain == [16]byte{} || h.shmBackoffs.remaining("") > 0 {
		return h.shmServer
	}
	l, err := newShmServer()
	if err != nil {
		h.log.Warn("processes of this host use the network among themselves", "for", h.shmBackoffs.recordFailure(""), "error", err)
		return nil
	}
	h.shmServer = l
	h.wg.Go(func() { l.run(h.ctx) })
	return l
}

// negotiate chooses how payloads travel on r, from the greetings of both ends.
func (h *Host) negotiate(r *rail, peer NodeID, ours, their greeting) {
	both := ours.features & their.features
	r.clear = both&featureClear != 0
	r.allowsPieces = both&featurePieces != 0
	r.afterFunc = h.cfg.afterFunc
	l := h.ensureShmServer()
	if l == nil || ours.shmDomain != their.shmDomain || ours.shmDomain == [16]byte{} {
		if r.clear {
			r.rdma = h.rdma.newRDMAPath(peer, ours.rdmaAddress, their.rdmaAddress)
		}
		wait := h.shmBackoffs.remaining(peer)
		if their.shmDomain == h.shmDomain && their.shmDomain != [16]byte{} {
			wait = max(wait, h.shmBackoffs.remaining(""))
			if l != nil { // a backoff kept shared memory out of our greeting, and may have ended since
				wait = max(wait, minRenewDelay)
			}
		}
		r.renewDelay = max(wait, h.rdma.backoffRemaining(peer))
		return
	}
	r.peerMemory = peerMemory{from: &their.shmPeer, fail: func() { h.shmBackoffs.recordFailure(peer) }}
	// The peer relies on this, even if this end fails to create its own buffer.
	r.acceptsRefs = both&featureShmRefs != 0
	s, err := l.newBuffer(peer)
	if err != nil {
		h.log.Warn("payloads for a process of this host take the network", "node_id", string(peer), "error", err)
		r.renewDelay = h.shmBackoffs.recordFailure(peer)
		return
	}
	r.shm = s
	if r.acceptsRefs {
		r.memory = h.cfg.Memory
		r.shareArea = func(a *area) uint32 { return l.shareArea(a, peer) }
	}
}
