// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package eventstream

import (
	"context"
	"testing"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/event/wire"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// A node that was away, and comes back at another address, goes on where it was; a
// process that was started again begins at its first event.
func TestFollowGoesOn(t *testing.T) {
	ctx, end := context.WithCancel(t.Context())
	asked := make(chan uint64)
	c := &Collector{State: clusterstate.NewFollower(), Address: func() string { return "co" }, Read: func(ctx context.Context, from Source, req *pb.EventsRequest, each func(*pb.EventsResponse) error) error {
		if from.Node == "" {
			return wire.Tell(ctx, &event.Journal{}, "coordinator co", req, each)
		}
		asked <- req.GetAfter()
		if err := each(&pb.EventsResponse{Events: []*pb.EventRecord{{Sequence: req.GetAfter() + 7}}}); err != nil {
			return err
		}
		<-ctx.Done()
		return context.Cause(ctx)
	}}
	l := &subscription{collector: c, req: &pb.EventsRequest{Follow: true}, answers: make(chan answer), ends: map[Source]context.CancelFunc{}, cursors: map[Source]cursor{}}
	defer l.group.Wait()
	defer end()
	for _, tc := range []struct {
		address, incarnation string
		after                uint64
	}{{"a:1", "1", 0}, {"a:2", "1", 7}, {"a:2", "2", 0}} {
		r := &pb.NodeRecord{Id: "n-a", Name: "a", Address: tc.address, Incarnation: tc.incarnation}
		c.State.Set(&store.State{Nodes: map[string]store.Entry[*pb.NodeRecord]{r.Id: {Value: r}}})
		l.updateReaders(ctx)
		for told := false; !told; {
			select {
			case after := <-asked:
				if after != tc.after {
					t.Errorf("%+v: asked after %d", tc, after)
				}
			case s := <-l.answers:
				l.advance(s)
				told = s.by.Node != "" && s.err == nil // not the end of the one before
			}
		}
		c.State.Set(&store.State{})
		l.updateReaders(ctx)
	}
}

// What one process told says nothing of the next at the same place, however much that
// has told already.
func TestHeardOfAnotherProcess(t *testing.T) {
	h := cursor{}.with(&pb.EventsResponse{Incarnation: "1", Events: []*pb.EventRecord{{Sequence: 7}}})
	if h = h.with(&pb.EventsResponse{Incarnation: "1"}); h != (cursor{"1", 7}) {
		t.Errorf("after an answer without events %+v", h)
	}
	if h = h.with(&pb.EventsResponse{Incarnation: "2", Events: []*pb.EventRecord{{Sequence: 3}}}); h != (cursor{"2", 3}) {
		t.Errorf("after a restart %+v", h)
	}
}
