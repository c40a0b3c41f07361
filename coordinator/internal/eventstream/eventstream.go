// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package eventstream merges the event journals of all coordinators and agents into one stream.
//
// The coordinator imports it.
package eventstream

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	historyTimeout   = 2 * time.Second // for past events
	retryInterval    = time.Second
	discoverInterval = 5 * time.Second // for other coordinators
)

// Source is a process of the cluster that has events.
type Source struct {
	Address     string
	Node        string // an agent's id; empty for a coordinator
	name        string
	incarnation string
}

// Collector merges the events of all processes.
type Collector struct {
	Store *store.Store
	State *clusterstate.Follower
	Log   *slog.Logger
	// Address returns this coordinator's address.
	Address func() string
	// Read streams the events of one process, which may be this one.
	Read func(ctx context.Context, from Source, req *pb.EventsRequest, each func(*pb.EventsResponse) error) error
}

// process returns the key of a source's process, which does not depend on a node's address.
func (t Source) process() Source {
	if t.Node != "" {
		t.Address = ""
	}
	t.name = ""
	return t
}

// answer is one response of a process, or its error.
type answer struct {
	by     Source
	answer *pb.EventsResponse
	err    error
}

// subscription is one caller's request, sent to all processes.
type subscription struct {
	collector *Collector
	req       *pb.EventsRequest
	others    []string // other coordinators
	answers   chan answer
	group     sync.WaitGroup
	ends      map[Source]context.CancelFunc
	cursors   map[Source]cursor // by process: a node that returns does not repeat its events
}

// cursor is the position in the events of one process.
type cursor struct {
	incarnation string
	after       uint64 // a sequence
}

// with returns the cursor after a response. A new incarnation starts from the beginning.
func (h cursor) with(r *pb.EventsResponse) cursor {
	if h.incarnation != r.Incarnation {
		h = cursor{incarnation: r.Incarnation}
	}
	for _, e := range r.Events {
		h.after = max(h.after, e.Sequence)
	}
	return h
}

// withIncarnation copies the incarnation of a process's response into its events, so that they
// can be told apart after a merge. It returns r.
func withIncarnation(r *pb.EventsResponse) *pb.EventsResponse {
	for _, e := range r.GetEvents() {
		e.Incarnation = cmp.Or(e.Incarnation, r.Incarnation)
	}
	return r
}

// advance moves the cursor of the process that answered.
func (l *subscription) advance(t answer) {
	if t.answer != nil {
		l.cursors[t.by.process()] = l.cursors[t.by.process()].with(t.answer)
	}
}

// Stream sends the past events of all processes and, if the request follows, their new events.
func (c *Collector) Stream(ctx context.Context, req *pb.EventsRequest, send func(*pb.EventsResponse) error) error {
	ctx, end := context.WithCancel(ctx)
	l := &subscription{collector: c, req: req, answers: make(chan answer), ends: map[Source]context.CancelFunc{}, cursors: map[Source]cursor{}}
	defer l.group.Wait()
	defer end()
	changed, look := c.State.Changed(), time.NewTicker(discoverInterval)
	defer look.Stop()
	l.discover(ctx)
	before, err := l.history(ctx)
	if err != nil {
		return err
	}
	if err := send(before); err != nil || !req.GetFollow() {
		return err
	}
	for {
		select {
		case t := <-l.answers:
			l.advance(t)
			if t.answer != nil && len(t.answer.Events) > 0 {
				if err := send(t.answer); err != nil {
					return err
				}
			}
		case <-changed:
			changed = c.State.Changed()
			l.updateReaders(ctx)
		case <-look.C:
			l.discover(ctx)
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// history merges the past events of all processes, ordered by their clocks.
func (l *subscription) history(ctx context.Context) (*pb.EventsResponse, error) {
	out, limit := &pb.EventsResponse{}, time.NewTimer(historyTimeout)
	defer limit.Stop()
	missing := map[Source]bool{}
	for t := range l.ends {
		missing[t] = true
	}
	for len(missing) > 0 {
		select {
		case t := <-l.answers:
			l.advance(t)
			if t.err == nil {
				out.Events = append(out.Events, t.answer.Events...)
			} else if missing[t.by] {
				out.Silent = append(out.Silent, t.by.name+": "+describeFailure(t.err))
			}
			delete(missing, t.by)
		case <-limit.C:
			for t := range missing {
				out.Silent = append(out.Silent, fmt.Sprintf("%s: no answer in %v", t.name, historyTimeout))
			}
			clear(missing)
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
	slices.Sort(out.Silent)
	slices.SortStableFunc(out.Events, func(a, b *pb.EventRecord) int { return cmp.Compare(a.UnixNanos, b.UnixNanos) })
	return out, nil
}

func describeFailure(err error) string {
	switch s := status.Convert(err); s.Code() {
	case codes.Unavailable:
		return "it cannot be reached"
	default:
		return s.Message()
	}
}

// discover finds the other coordinators and updates the readers.
func (l *subscription) discover(ctx context.Context) {
	c := l.collector
	found, err := c.Store.Candidates(ctx)
	if err != nil {
		c.Log.Debug("cannot list the other coordinators", "error", err)
	} else {
		l.others = slices.DeleteFunc(found, func(address string) bool { return address == c.Address() })
	}
	l.updateReaders(ctx)
}

// updateReaders starts a reader for every new process and stops those of processes that are gone.
func (l *subscription) updateReaders(ctx context.Context) {
	there := map[Source]bool{}
	for _, t := range l.collector.sources(l.others) {
		there[t] = true
		if l.ends[t] == nil {
			tctx, end := context.WithCancel(ctx)
			l.ends[t] = end
			from := l.cursors[t.process()]
			l.group.Go(func() { l.read(tctx, t, from) })
		}
	}
	for t, end := range l.ends {
		if !there[t] {
			end()
			delete(l.ends, t)
		}
	}
}

// read forwards the events of one process after a cursor, and resumes after an error.
func (l *subscription) read(ctx context.Context, t Source, from cursor) {
	say := func(s answer) error {
		select {
		case l.answers <- s:
			return nil
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	for {
		req := &pb.EventsRequest{Follow: l.req.GetFollow(), All: l.req.GetAll(), After: from.after, Incarnation: from.incarnation, Alone: true}
		err := l.collector.Read(ctx, t, req, func(r *pb.EventsResponse) error {
			from = from.with(r)
			return say(answer{t, withIncarnation(r), nil})
		})
		if err != nil && say(answer{t, nil, err}) != nil {
			return
		}
		if !req.Follow || !backoff.Sleep(ctx, retryInterval) {
			return
		}
	}
}

// sources returns all processes of the cluster.
func (c *Collector) sources(others []string) []Source {
	own := c.Address()
	out := []Source{{Address: own, name: "coordinator " + own}}
	for _, address := range others {
		out = append(out, Source{Address: address, name: "coordinator " + address})
	}
	if st := c.State.Latest(); st != nil {
		for id, n := range st.Nodes {
			out = append(out, Source{Address: n.Value.GetAddress(), Node: id, name: "node " + n.Value.GetName(), incarnation: n.Value.GetIncarnation()})
		}
	}
	return out
}
