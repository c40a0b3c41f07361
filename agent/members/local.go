// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package members

import (
	"context"
	"fmt"
	"io"
	"sync"

	"github.com/distorch/distorch/agent/group"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Members of one node, with a device each, are in one process: they meet without a
// connection, and copy rows from memory to memory.

// leaderStream is the leader's end of a session.
type leaderStream interface {
	Send(*pb.MeetCommand) error
	Recv() (*pb.MeetEvent, error)
}

// followerStream is the follower's end of a session.
type followerStream interface {
	Context() context.Context
	Send(*pb.MeetEvent) error
	Recv() (*pb.MeetCommand, error)
}

// pipe is a session within this process.
type pipe struct {
	ctx   context.Context
	down  chan *pb.MeetCommand
	up    chan *pb.MeetEvent
	ended chan struct{} // closed when err says how
	err   error
}

// connectLocal starts a session with a follower in this process. After ctx ends, wait for ended to
// be closed.
func (s *Server) connectLocal(ctx context.Context) *pipe {
	p := &pipe{ctx: ctx, down: make(chan *pb.MeetCommand), up: make(chan *pb.MeetEvent), ended: make(chan struct{})}
	go func() {
		defer close(p.ended)
		if p.err = s.answer(pipeEnd{p}, s.cfg.Hello.Node); p.err == nil {
			p.err = io.EOF
		}
	}()
	return p
}

func (p *pipe) Send(c *pb.MeetCommand) error {
	select {
	case p.down <- c:
		return nil
	case <-p.ended:
		return p.err
	case <-p.ctx.Done():
		return context.Cause(p.ctx)
	}
}

func (p *pipe) Recv() (*pb.MeetEvent, error) {
	select {
	case e := <-p.up:
		return e, nil
	case <-p.ended:
		return nil, p.err
	case <-p.ctx.Done():
		return nil, context.Cause(p.ctx)
	}
}

// pipeEnd is the follower's end of a pipe.
type pipeEnd struct{ *pipe }

func (p pipeEnd) Context() context.Context { return p.ctx }

func (p pipeEnd) Send(e *pb.MeetEvent) error {
	select {
	case p.up <- e:
		return nil
	case <-p.ctx.Done():
		return context.Cause(p.ctx)
	}
}

func (p pipeEnd) Recv() (*pb.MeetCommand, error) {
	select {
	case c := <-p.down:
		return c, nil
	case <-p.ctx.Done():
		return nil, context.Cause(p.ctx)
	}
}

// localBuffer is memory that other members in this process copy to, until it is closed.
type localBuffer struct {
	mu     sync.RWMutex
	memory []byte
}

// put copies to a place in it; false where it is closed.
func (r *localBuffer) put(at uint64, from []byte) bool {
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.memory != nil && at <= uint64(len(r.memory)) && copy(r.memory[at:], from) == len(from)
}

// isOpen reports whether close has not been called. r may be nil.
func (r *localBuffer) isOpen() bool {
	if r == nil {
		return false
	}
	r.mu.RLock()
	defer r.mu.RUnlock()
	return r.memory != nil
}

func (r *localBuffer) close() {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.memory = nil
}

// writeLocal delivers a write from another member in this process.
func (b *inbox) writeLocal(key transport.RemoteKey, m group.Message, rows []byte, attempt uint64) error {
	b.mu.Lock()
	region, room := b.region, b.local
	b.mu.Unlock()
	if region == nil || region.Key() != key || !room.put(uint64(m.At+m.Shift), rows) {
		return fmt.Errorf("%w: attempt %d is over", transport.ErrUnexpectedFrame, attempt)
	}
	b.count(region, arrival{attempt, m.Item}, uint64(len(rows)))
	return nil
}

// localInbox returns the inbox of a member in this process, or nil.
func (s *Server) localInbox(k key) *inbox {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.inboxes[k]
}

// registerInbox makes an inbox visible to other members in this process until forget is called.
func (s *Server) registerInbox(k key, b *inbox) (forget func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.inboxes[k] = b
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.inboxes, k)
	}
}
