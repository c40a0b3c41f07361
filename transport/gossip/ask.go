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

// Members ask each other whether they reach one that somebody lost. A question is a
// packet as gossip's own, and may be lost as those: who does not answer is silent.
// Members of earlier builds do not answer.
const (
	reachTimeout = 700 * time.Millisecond // for a connection, its handshake included
	askTimeout   = 900 * time.Millisecond // for all answers
	maxAsked     = 4
	maxAnswering = 16 // questions that are looked into at once; more are not answered
)

// The kinds of messages.
const (
	kindQuestion byte = 1
	kindAnswer   byte = 2
)

// What an answer says.
const (
	saysNo byte = iota
	saysYes
	saysNothing // the node is not known
)

// message is a question about a node, or its answer.
type message struct {
	kind byte
	says byte // of an answer
	seq  uint64
	from string // id of who sends it
	node string // of a question
}

// encode lays a message out as kind u8, says u8, seq u64 little-endian, then from and
// node, each a length u8 and its bytes.
func (m message) encode() []byte {
	b := append(make([]byte, 0, 12+len(m.from)+len(m.node)), m.kind, m.says)
	b = binary.LittleEndian.AppendUint64(b, m.seq)
	b = append(append(b, byte(len(m.from))), m.from...)
	return append(append(b, byte(len(m.node))), m.node...)
}

func parseMessage(b []byte) (m message, err error) {
	if len(b) < 12 || b[0] != kindQuestion && b[0] != kindAnswer || b[1] > saysNothing {
		return m, fmt.Errorf("message of %d bytes is none of gossip's", len(b))
	}
	m.kind, m.says, m.seq = b[0], b[1], binary.LittleEndian.Uint64(b[2:])
	rest := b[10:]
	for _, s := range []*string{&m.from, &m.node} {
		if len(rest) == 0 || len(rest) < 1+int(rest[0]) {
			return m, errors.New("message is cut off")
		}
		*s, rest = string(rest[1:1+rest[0]]), rest[1+rest[0]:]
	}
	if len(rest) > 0 || m.from == "" {
		return m, errors.New("message has bytes too many, or no sender")
	}
	return m, nil
}

// questions are those that wait for answers, and those of others that are looked into.
type questions struct {
	answering chan struct{}
	wg        sync.WaitGroup

	mu   sync.Mutex
	last uint64
	open map[uint64]chan message
	over bool // Run has ended
}

func newQuestions() *questions {
	return &questions{answering: make(chan struct{}, maxAnswering), open: map[uint64]chan message{}}
}

// begin starts a goroutine that end waits for; false when Run has ended.
func (q *questions) begin(f func()) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	if !q.over {
		q.wg.Go(f)
	}
	return !q.over
}

func (q *questions) end() {
	q.mu.Lock()
	q.over = true
	q.mu.Unlock()
	q.wg.Wait()
}

// Ask tries to reach a node, and has other members try: by, if it is one, and some more.
// It returns within a second what each says, this process first; before Run, or after,
// nobody says anything.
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
	if !g.questions.begin(func() { tried <- g.try(ctx, node) }) {
		return nil
	}
	asked := g.helpers(node, by)
	answers, done := g.send(list, node, asked)
	defer done()

	words := make([]opinion.Word, 0, 1+len(asked))
	open := len(asked)
	for own := tried; open > 0 || own != nil; {
		select {
		case says := <-own:
			self.Reaches, self.Silent = says == saysYes, says == saysNothing
			own = nil
		case a := <-answers:
			if i := slices.IndexFunc(asked, func(m Member) bool { return m.Meta.ID == a.from }); i >= 0 {
				asked = slices.Delete(asked, i, i+1)
				words = append(words, opinion.Word{Of: a.from, Reaches: a.says == saysYes, Silent: a.says == saysNothing})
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

// witnesses are the members to ask about a node: others each time, where there are many.
func (g *Gossip) helpers(node, by string) []Member {
	all := slices.DeleteFunc(g.Members(), func(m Member) bool { return m.Meta.ID == node || m.Meta.ID == g.cfg.Meta.ID })
	if len(all) > 0 {
		g.questions.mu.Lock()
		at := int(g.questions.last * maxAsked % uint64(len(all)))
		g.questions.mu.Unlock()
		all = slices.Concat(all[at:], all[:at])
	}
	if i := slices.IndexFunc(all, func(m Member) bool { return m.Meta.ID == by }); i > 0 {
		all[0], all[i] = all[i], all[0]
	}
	return all[:min(len(all), maxAsked)]
}

// send asks some members; done forgets the question.
func (g *Gossip) send(list *memberlist.Memberlist, node string, asked []Member) (answers <-chan message, done func()) {
	q := g.questions
	in := make(chan message, len(asked))
	q.mu.Lock()
	q.last++
	seq := q.last
	q.open[seq] = in
	q.mu.Unlock()
	for _, m := range asked {
		g.tell(list, m, message{kind: kindQuestion, seq: seq, from: g.cfg.Meta.ID, node: node})
	}
	return in, func() {
		q.mu.Lock()
		defer q.mu.Unlock()
		delete(q.open, seq)
	}
}

func (g *Gossip) tell(list *memberlist.Memberlist, to Member, m message) {
	if err := list.SendToAddress(memberlist.Address{Addr: to.Addr.String(), Name: to.Meta.ID}, m.encode()); err != nil {
		g.log.Debug("gossip message not sent", "peer", to.Meta.ID, "error", err)
	}
}

// try connects to a node again: what a connection of before says, a port that was closed
// since would deny.
func (g *Gossip) try(ctx context.Context, node string) byte {
	addr := g.where(memberlist.Address{Name: node})
	if addr == "" {
		g.membersMu.Lock()
		m, ok := g.members[node]
		g.membersMu.Unlock()
		if !ok {
			return saysNothing
		}
		addr = m.Addr.String()
	}
	ctx, cancel := context.WithTimeout(ctx, reachTimeout)
	defer cancel()
	c, err := g.cfg.Dial(ctx, addr, node)
	if err != nil {
		return saysNo
	}
	_ = c.Close() // that it opened was the answer
	return saysYes
}

// NotifyMsg takes what another member asks or answers. memberlist waits for it.
func (d metaDelegate) NotifyMsg(b []byte) {
	m, err := parseMessage(b)
	if err != nil {
		d.g.log.Debug("gossip message not understood", "error", err)
		return
	}
	if m.kind == kindAnswer {
		d.g.questions.take(m)
		return
	}
	d.g.answer(m)
}

func (q *questions) take(m message) {
	q.mu.Lock()
	defer q.mu.Unlock()
	select {
	case q.open[m.seq] <- m:
	default: // nobody waits for it any more
	}
}

// answer looks into another member's question beside gossip's work.
func (g *Gossip) answer(m message) {
	g.membersMu.Lock()
	to, ok := g.members[m.from]
	g.membersMu.Unlock()
	g.mu.Lock()
	list, conn := g.list, g.conn
	g.mu.Unlock()
	if !ok || list == nil {
		return
	}
	select {
	case g.questions.answering <- struct{}{}:
	default:
		return
	}
	if !g.questions.begin(func() {
		defer func() { <-g.questions.answering }()
		g.tell(list, to, message{kind: kindAnswer, says: g.try(conn.ctx, m.node), seq: m.seq, from: g.cfg.Meta.ID})
	}) {
		<-g.questions.answering
	}
}
