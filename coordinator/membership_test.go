// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// removing is an etcd that lets a member go, or says why not.
type removing func() error

func (removing) Members() []store.Member { return nil }

func (removing) Admit(context.Context, string, string) ([]store.Member, error) {
	return nil, store.ErrMemberAway
}

func (r removing) Remove(context.Context, uint64) error { return r() }

// A coordinator counts as removed before its etcd lets it go: it may start again at that
// moment, with the token that it came with. Where etcd keeps it, it stays.
func TestRemovedBeforeItEnds(t *testing.T) { simulate(t, testRemovedBeforeItEnds) }

func testRemovedBeforeItEnds(t *testing.T) {
	c := newCluster(t)
	marked := func() bool {
		_, err := store.Get(t.Context(), c.store, store.RemovedKey("n-b"))
		return err == nil
	}
	put(c, store.CoordinatorKey("n-b"), &pb.CoordinatorRecord{Id: "n-b", Name: "b", Member: 2})
	for _, away := range []error{store.ErrMemberAway, nil} {
		council := &Council{Store: c.store, Self: "n-a", Log: slog.New(slog.DiscardHandler), Etcd: removing(func() error {
			if !marked() {
				t.Error("its etcd goes first")
			}
			return away
		})}
		_, err := council.RemoveCoordinator(c.as(identity.RoleOperator), &pb.RemoveCoordinatorRequest{Name: "b"})
		if want := map[bool]codes.Code{true: codes.OK, false: codes.Unavailable}[away == nil]; status.Code(err) != want {
			t.Errorf("got %v, want %v", err, want)
		}
		_, there := store.Get(t.Context(), c.store, store.CoordinatorKey("n-b"))
		if gone := errors.Is(there, store.ErrNotFound); marked() != (away == nil) || gone != (away == nil) {
			t.Errorf("etcd says %v: removed %v, its record %v", away, marked(), there)
		}
	}
}

// A coordinator that asks for its own removal stops with its etcd member, which cancels the request.
func TestCancelledRemovalIsFinished(t *testing.T) { simulate(t, testCancelledRemovalIsFinished) }

func testCancelledRemovalIsFinished(t *testing.T) {
	c := newCluster(t)
	records := []*pb.CoordinatorRecord{{Id: "n-a"}, {Id: "n-b", Name: "b", Member: 2}}
	put(c, store.CoordinatorKey("n-b"), records[1])
	council := &Council{Store: c.store, Self: "n-a", Log: slog.New(slog.DiscardHandler), All: func() []*pb.CoordinatorRecord { return records }}
	council.Etcd = removing(func() error { return context.Canceled })
	if _, err := council.RemoveCoordinator(c.as(identity.RoleOperator), &pb.RemoveCoordinatorRequest{Name: "b"}); err == nil {
		t.Error("an unconfirmed removal returns no error")
	}
	council.Etcd = removing(func() error { return nil })
	if err := council.finishRemovals(t.Context()); err != nil {
		t.Fatal(err)
	}
	if _, err := store.Get(t.Context(), c.store, store.CoordinatorKey("n-b")); !errors.Is(err, store.ErrNotFound) {
		t.Errorf("the record stays: %v", err)
	}
}

// A coordinator that removes another one may end before it has: others end that. Who is not
// marked as removed stays.
func TestHalfRemoved(t *testing.T) { simulate(t, testHalfRemoved) }

func testHalfRemoved(t *testing.T) {
	c := newCluster(t)
	for _, id := range []string{"n-a", "n-b", "n-c"} {
		put(c, store.CoordinatorKey(id), &pb.CoordinatorRecord{Id: id, Member: 2})
	}
	for _, id := range []string{"n-a", "n-b"} {
		put(c, store.RemovedKey(id), &pb.RemovedRecord{})
	}
	all := func() []string {
		l, err := store.List(t.Context(), c.store, store.Coordinators())
		if err != nil {
			t.Fatal(err)
		}
		var ids []string
		for _, e := range l.Entries {
			ids = append(ids, e.Value.Id)
		}
		return ids
	}
	away := store.ErrMemberAway
	council := &Council{Store: c.store, Self: "n-a", Log: slog.New(slog.DiscardHandler), Etcd: removing(func() error { return away }),
		All: func() []*pb.CoordinatorRecord { return make([]*pb.CoordinatorRecord, len(all())) }}
	if err := council.finishRemovals(t.Context()); !errors.Is(err, away) || len(all()) != 3 {
		t.Errorf("%v, with an etcd that keeps it: %v", err, all())
	}
	away = nil
	if err := council.finishRemovals(t.Context()); err != nil || !slices.Equal(all(), []string{"n-a", "n-c"}) {
		t.Errorf("%v, left are %v", err, all())
	}
}

// TestPick: what tells coordinators of one name apart names one.
func TestPick(t *testing.T) {
	t.Parallel()
	all := []*pb.CoordinatorRecord{{Id: "0123456789", Name: "box", Addresses: []string{"a:1"}}, {Id: "abcdefabcd", Name: "box", Addresses: []string{"b:1"}}}
	for _, name := range []string{"abcdefab", "abcdefabcd", "b:1"} {
		if r, err := findCoordinator(all, name); err != nil || r != all[1] {
			t.Errorf("%s is %v, %v", name, r, err)
		}
	}
	for _, name := range []string{"box", "abc"} {
		if r, err := findCoordinator(all, name); err == nil {
			t.Errorf("%s is %v", name, r)
		}
	}
}
