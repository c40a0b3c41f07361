// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group

import (
	"context"
	"sync"
)

// Local is an in-process Exchange for one forward.
type Local struct {
	mu      sync.Mutex
	members []*Member
	got     []map[uint64]int64 // by member and item: bytes
	more    chan struct{}      // closed when there is more of them
	failed  error
}

// NewLocal carries rows between the windows of members.
func NewLocal(members ...*Member) *Local {
	l := &Local{members: members, got: make([]map[uint64]int64, len(members)), more: make(chan struct{})}
	for i := range l.got {
		l.got[i] = map[uint64]int64{}
	}
	return l
}

// Fail ends the forward of all members with err.
func (l *Local) Fail(err error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.failed == nil {
		l.failed = err
		close(l.more)
		l.more = make(chan struct{})
	}
}

// Of is the exchange as one member has it.
func (l *Local) Of(member int) Exchange { return &localEnd{l, member} }

type localEnd struct {
	*Local
	member int
}

func (e *localEnd) Send(to int, m Message) {
	copy(e.members[to].Window()[m.At:][:m.Bytes], e.members[e.member].Window()[m.At:][:m.Bytes])
	e.mu.Lock()
	defer e.mu.Unlock()
	e.got[to][m.Item] += int64(m.Bytes)
	close(e.more)
	e.more = make(chan struct{})
}

func (e *localEnd) Await(ctx context.Context, item uint64, n int64) error {
	for {
		e.mu.Lock()
		got, err, more := e.got[e.member][item], e.failed, e.more
		e.mu.Unlock()
		switch {
		case err != nil:
			return err
		case got >= n:
			return nil
		}
		select {
		case <-more:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}
