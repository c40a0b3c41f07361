// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gossip

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/distorch/distorch/transport/gossip/opinion"
)

// Indirect probes: when a node seems unreachable, other members are asked to probe it. Requests and replies
// are gossip packets, and may be lost like any other. A member that does not reply is reported as Silent.
const (
	probeTimeout        = 700 * time.Millisecond // for one connection, including its handshake
	askTimeout          = 900 * time.Millisecond // for all replies
	maxProbers          = 4
	maxConcurrentProbes = 16 // probes in progress for other members; further requests are dropped
)

// The kinds of messages.
const (
	kindRequest byte = 1
	kindReply   byte = 2
)

// The results of a probe.
const (
	resultUnreachable byte = iota
	resultReachable
	resultUnknown // the node's address is unknown
)

// message is a request to probe a node, or the reply.
type message struct {
	kind   byte
	result byte // in a reply
	seq    uint64
	from   string // the sender's id
	node   string // in a request: the node to probe
}

// encode returns the wire format: kind u8, result u8, seq u64 little-endian, then from and node, each as a
// length u8 and its bytes.
func (m message) encode() []byte {
	b := append(make([]byte, 0, 12+len(m.from)+len(m.node)), m.kind, m.result)
	b = binary.LittleEndian.AppendUint64(b, m.seq)
	b = append(append(b, byte(len(m.from))), m.from...)
	return append(append(b, byte(len(m.node))), m.node...)
}

func parseMessage(b []byte) (m message, err error) {
	if len(b) < 12 || b[0] != kindRequest && b[0] != kindReply || b[1] > resultUnknown {
		return m, fmt.Errorf("message of %d bytes is not a probe request or reply", len(b))
	}
	m.kind, m.result, m.seq = b[0], b[1], binary.LittleEndian.Uint64(b[2:])
	rest := b[10:]
	for _, s := range []*string{&m.from, &m.node} {
		if len(rest) == 0 || len(rest) < 1+int(rest[0]) {
			return m, errors.New("probe message is truncated")
		}
		*s, rest = string(rest[1:1+rest[0]]), rest[1+rest[0]:]
	}
	if len(rest) > 0 || m.from == "" {
		return m, errors.New("probe message has trailing bytes or no sender")
	}
	return m, nil
}

// probeTracker tracks this member's requests that wait for replies, and the probes that it runs for other members.
type probeTracker struct {
	answering chan struct{}
	wg        sync.WaitGroup

	mu      sync.Mutex
	lastSeq uint64
	open    map[uint64]chan message
	stopped bool // Run has ended
}

func newProbeTracker() *probeTracker {
	return &probeTracker{answering: make(chan struct{}, maxConcurrentProbes), open: map[uint64]chan message{}}
}

// startWorker runs f in a goroutine that stop waits for. It returns false, without running f, after Run has ended.
func (q *probeTracker) startWorker(f func()) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.stopped {
		q.wg.Go(f)
	}
	return !q.stopped
}

func (q *probeTracker) stop() {
	q.mu.Lock()
	q.stopped = true
	q.mu.Unlock()
	q.wg.Wait()
}

// Ask probes a node, and asks up to four other members to probe it too. They include the member with the id
// by, if there is one. It returns each result within a second, that of this process first. It returns nil
// before Run starts and after it ends.
func (g *Gossip) Ask(ctx context.Context, node, by string) []opinion.Word {
	g.mu.Lock()
	list := g.list
	g.mu.Unlock()
	if list == nil || ctx.Err() != nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, askTimeout)
	defer cancel()
	self := opinion.Word{Of: g.cfg.Meta.ID}
	tried := make(chan byte, 1)
	if !g.probes.startWorker(func() { tried <- g.probeNode(ctx, node) }) {
		return nil
	}
	asked := g.chooseProbers(node, by)
	answers, done := g.sendRequests(list, node, asked)
	defer done()

	words := make([]opinion.Word, 0, 1+len(asked))
	open := len(asked)
	for own := tried; open > 0 || own != nil; {
		select {
		case result := <-own:
			self.Reaches, self.Silent = result == resultReachable, result == resultUnknown
			own = nil
		case a := <-answers:
			if i := slices.IndexFunc(asked, func(m Member) bool { return m.Meta.ID == a.from }); i >= 0 {
				asked = slices.Delete(asked, i, i+1)
				words = append(words, opinion.Word{Of: a.from, Reaches: a.result == resultReachable, Silent: a.result == resultUnknown})
				open--
			}
		case <-ctx.Done():
			open, own = 0, nil
		}
	}
	for _, m := range asked {
		words = append(words, opinion.Word{Of: m.Meta.ID, Silent: true})
	}
	return append([]opinion.Word{self}, words...)
}

// chooseProbers returns the members to ask about a node, by first. In a large cluster, the choice rotates
// with each request.
func (g *Gossip) chooseProbers(node, by string) []Member {
	all := slices.DeleteFunc(g.Members(), func(m Member) bool { return m.Meta.ID == node || m.Meta.ID == g.cfg.Meta.ID })
	if len(all) > 0 {
		g.probes.mu.Lock()
		at := int(g.probes.lastSeq * maxProbers % uint64(len(all)))
		g.probes.mu.Unlock()
		all = slices.Concat(all[at:], all[:at])
	}
	if i := slices.IndexFunc(all, func(m Member) bool { return m.Meta.ID == by }); i > 0 {
		all[0], all[i] = all[i], all[0]
	}
	return all[:min(len(all), maxProbers)]
}

// sendRequests asks members to probe a node, and returns the channel of their replies. Call done to stop
// receiving them.
func (g *Gossip) sendRequests(list *memberlist.Memberlist, node string, asked []Member) (answers <-chan message, done func()) {
	q := g.probes
	in := make(chan message, len(asked))
	q.mu.Lock()
	q.lastSeq++
	seq := q.lastSeq
	q.open[seq] = in
	q.mu.Unlock()
	for _, m := range asked {
		g.sendMessage(list, m, message{kind: kindRequest, seq: seq, from: g.cfg.Meta.ID, node: node})
	}
	return in, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		delete(q.open, seq)
	}
}

func (g *Gossip) sendMessage(list *memberlist.Memberlist, to Member, m message) {
	if err := list.SendToAddress(memberlist.Address{Addr: to.Addr.String(), Name: to.Meta.ID}, m.encode()); err != nil {
		g.log.Debug("gossip message not sent", "peer", to.Meta.ID, "error", err)
	}
}

// probeNode dials a node and returns the result. It always opens a new connection, because an existing one
// does not show that the port is still open.
func (g *Gossip) probeNode(ctx context.Context, node string) byte {
	addr := g.addressOf(memberlist.Address{Name: node})
	if addr == "" {
		g.membersMu.Lock()
		m, ok := g.members[node]
		g.membersMu.Unlock()
		if !ok {
			return resultUnknown
		}
		addr = m.Addr.String()
	}
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	c, err := g.cfg.Dial(ctx, addr, node)
	if err != nil {
		return resultUnreachable
	}
	_ = c.Close() // the successful dial is the result
	return resultReachable
}

// NotifyMsg handles another member's probe request or reply. It must not block, because memberlist waits for it.
func (d metaDelegate) NotifyMsg(b []byte) {
	m, err := parseMessage(b)
	if err != nil {
		d.g.log.Debug("cannot parse gossip message", "error", err)
		return
	}
	if m.kind == kindReply {
		d.g.probes.deliverReply(m)
		return
	}
	d.g.answerRequest(m)
}

func (q *probeTracker) deliverReply(m message) {
	q.mu.Lock()
	defer q.mu.Unlock()
	select {
	case q.open[m.seq] <- m:
	default: // the request has ended, or has all its replies
	}
}

// answerRequest probes a node for another member in the background, and sends the reply.
func (g *Gossip) answerRequest(m message) {
	g.membersMu.Lock()
	to, ok := g.members[m.from]
	g.membersMu.Unlock()
	g.mu.Lock()
	list, conn := g.list, g.transport
	g.mu.Unlock()
	if !ok || list == nil {
		return
	}
	select {
	case g.probes.answering <- struct{}{}:
	default:
		return
	}
	if !g.probes.startWorker(func() {
		defer func() { <-g.probes.answering }()
		g.sendMessage(list, to, message{kind: kindReply, result: g.probeNode(conn.ctx, m.node), seq: m.seq, from: g.cfg.Meta.ID})
	}) {
		<-g.probes.answering
	}
}
