// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/event/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

const (
	eventsTimeout = 2 * time.Second // for what happened before
	eventsRetry   = time.Second
	eventsLook    = 5 * time.Second // for other coordinators
)

// Teller identifies another process that is asked for its events.
type Teller struct {
	Address string
	Node    string // an agent's id; empty for a coordinator
}

// source is a process of the cluster that has events.
type source struct {
	Address     string
	Node        string // an agent's id; empty for a coordinator
	name        string
	incarnation string
}

// collector merges the events of all processes.
type collector struct {
	Store *store.Store
	State *follower
	Log   *slog.Logger
	// Address returns this coordinator's address.
	Address func() string
	// Read streams the events of one process, which may be this one.
	Read func(ctx context.Context, from source, req *pb.EventsRequest, each func(*pb.EventsResponse) error) error
}

// process is a teller wherever it is reached.
func (t source) process() source {
	if t.Node != "" {
		t.Address = ""
	}
	t.name = ""
	return t
}

// Events tells what happened in the cluster, and what happens.
func (c *Coordinator) Events(req *pb.EventsRequest, stream grpc.ServerStreamingServer[pb.EventsResponse]) error {
	ctx := stream.Context()
	if req.GetAlone() {
		if p, err := identity.PeerFromContext(ctx); err != nil || p.Role != identity.RoleCoordinator {
			if err := operatorAlone(ctx); err != nil {
				return toStatus(err)
			}
		}
		return toStatus(c.tellOwn(ctx, req, stream.Send))
	}
	if err := operatorAlone(ctx); err != nil {
		return toStatus(err)
	}
	all := collector{Store: c.cfg.Store, State: c.state, Log: c.log, Address: c.address, Read: c.tell}
	return toStatus(all.tellAll(ctx, req, stream.Send))
}

func (c *Coordinator) tellOwn(ctx context.Context, req *pb.EventsRequest, send func(*pb.EventsResponse) error) error {
	j := c.cfg.Journal
	if j == nil {
		j = &event.Journal{}
	}
	return wire.Tell(ctx, j, "coordinator "+c.address(), req, send)
}

// told is what a process said, or why it did not.
type told struct {
	by     source
	answer *pb.EventsResponse
	err    error
}

// listening is one caller's request, put to all processes.
type listening struct {
	collector *collector
	req       *pb.EventsRequest
	others    []string // other coordinators
	answers   chan told
	group     sync.WaitGroup
	ends      map[source]context.CancelFunc
	heard     map[source]heard // by process: a node that was away does not tell all again
}

// heard is how far a process has told.
type heard struct {
	incarnation string
	after       uint64 // a sequence
}

// with counts an answer in: another incarnation begins anew.
func (h heard) with(r *pb.EventsResponse) heard {
	if h.incarnation != r.Incarnation {
		h = heard{incarnation: r.Incarnation}
	}
	for _, e := range r.Events {
		h.after = max(h.after, e.Sequence)
	}
	return h
}

// take notes how far a process has told.
func (l *listening) take(t told) {
	if t.answer != nil {
		l.heard[t.by.process()] = l.heard[t.by.process()].with(t.answer)
	}
}

// tellAll asks everybody who is there, and with follow those who come.
func (c *collector) tellAll(ctx context.Context, req *pb.EventsRequest, send func(*pb.EventsResponse) error) error {
	ctx, end := context.WithCancel(ctx)
	l := &listening{collector: c, req: req, answers: make(chan told), ends: map[source]context.CancelFunc{}, heard: map[source]heard{}}
	defer l.group.Wait()
	defer end()
	changed, look := c.State.Changed(), time.NewTicker(eventsLook)
	defer look.Stop()
	l.look(ctx)
	before, err := l.before(ctx)
	if err != nil {
		return err
	}
	if err := send(before); err != nil || !req.GetFollow() {
		return err
	}
	for {
		select {
		case t := <-l.answers:
			l.take(t)
			if t.answer != nil && len(t.answer.Events) > 0 {
				if err := send(t.answer); err != nil {
					return err
				}
			}
		case <-changed:
			changed = c.State.Changed()
			l.ask(ctx)
		case <-look.C:
			l.look(ctx)
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// before joins what all tell that happened before, in order of their clocks.
func (l *listening) before(ctx context.Context) (*pb.EventsResponse, error) {
	out, limit := &pb.EventsResponse{}, time.NewTimer(eventsTimeout)
	defer limit.Stop()
	missing := map[source]bool{}
	for t := range l.ends {
		missing[t] = true
	}
	for len(missing) > 0 {
		select {
		case t := <-l.answers:
			l.take(t)
			if t.err == nil {
				out.Events = append(out.Events, t.answer.Events...)
			} else if missing[t.by] {
				out.Silent = append(out.Silent, t.by.name+": "+silence(t.err))
			}
			delete(missing, t.by)
		case <-limit.C:
			for t := range missing {
				out.Silent = append(out.Silent, fmt.Sprintf("%s: no answer in %v", t.name, eventsTimeout))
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

func silence(err error) string {
	switch s := status.Convert(err); s.Code() {
	case codes.Unimplemented:
		return "its version is older and tells none"
	case codes.Unavailable:
		return "it cannot be reached"
	default:
		return s.Message()
	}
}

// look finds the other coordinators, and asks all.
func (l *listening) look(ctx context.Context) {
	c := l.collector
	found, err := c.Store.Candidates(ctx)
	if err != nil {
		c.Log.Debug("other coordinators are not known", "error", err)
	} else {
		l.others = slices.DeleteFunc(found, func(address string) bool { return address == c.Address() })
	}
	l.ask(ctx)
}

// ask begins to listen to processes that are new, and ends it with those that are gone.
func (l *listening) ask(ctx context.Context) {
	there := map[source]bool{}
	for _, t := range l.collector.tellers(l.others) {
		there[t] = true
		if l.ends[t] == nil {
			tctx, end := context.WithCancel(ctx)
			l.ends[t] = end
			from := l.heard[t.process()]
			l.group.Go(func() { l.listen(tctx, t, from) })
		}
	}
	for t, end := range l.ends {
		if !there[t] {
			end()
			delete(l.ends, t)
		}
	}
}

// listen hands on what one process tells after what was heard, and asks it again where it
// broke off.
func (l *listening) listen(ctx context.Context, t source, from heard) {
	say := func(s told) error {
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
			return say(told{t, r, nil})
		})
		if err != nil && say(told{t, nil, err}) != nil {
			return
		}
		if !req.Follow || status.Code(err) == codes.Unimplemented || !backoff.Sleep(ctx, eventsRetry) {
			return
		}
	}
}

// tell asks one process, this one included.
func (c *Coordinator) tell(ctx context.Context, t source, req *pb.EventsRequest, each func(*pb.EventsResponse) error) error {
	if t.Address == c.address() && t.Node == "" {
		return c.tellOwn(ctx, req, each)
	}
	if c.cfg.Tell == nil {
		return errors.New("this coordinator cannot ask it")
	}
	return c.cfg.Tell(ctx, Teller{Address: t.Address, Node: t.Node}, req, each)
}

// tellers are all processes of the cluster.
func (c *collector) tellers(others []string) []source {
	own := c.Address()
	out := []source{{Address: own, name: "coordinator " + own}}
	for _, address := range others {
		out = append(out, source{Address: address, name: "coordinator " + address})
	}
	if st := c.State.Latest(); st != nil {
		for id, n := range st.Nodes {
			out = append(out, source{Address: n.Value.GetAddress(), Node: id, name: "node " + n.Value.GetName(), incarnation: n.Value.GetIncarnation()})
		}
	}
	return out
}
