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
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/protocol"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Members is the membership of the embedded etcd.
type Members interface {
	Members() []store.Member
	Admit(ctx context.Context, name, url string) ([]store.Member, error)
	Remove(ctx context.Context, id uint64) error
}

// Council manages coordinator membership: it admits, lists and removes coordinators. It implements
// distorchv1.CoordinatorsServer.
type Council struct {
	pb.UnimplementedCoordinatorsServer
	Store *store.Store
	Etcd  Members // nil with an external etcd
	Self  string  // id
	// All returns the last known list of coordinators.
	All func() []*pb.CoordinatorRecord
	// Answers reports whether the coordinator with an id is reachable at an address.
	Answers func(ctx context.Context, address, id string) bool
	Log     *slog.Logger
}

// Admit implements distorchv1.CoordinatorsServer.
func (c *Council) Admit(ctx context.Context, req *pb.AdmitRequest) (*pb.AdmitResponse, error) {
	p, err := identity.PeerFromContext(ctx)
	switch {
	case err != nil:
		return nil, status.Error(codes.Unauthenticated, err.Error())
	case p.Role != identity.RoleCoordinator || p.ID != req.GetName():
		return nil, status.Errorf(codes.PermissionDenied, "%s may not request the admission of %.80q: a coordinator may request only its own", p, req.GetName())
	case c.Etcd == nil:
		return nil, status.Error(codes.FailedPrecondition, "the cluster uses an external etcd: start this coordinator with the same --etcd as the others")
	}
	all, err := c.Etcd.Admit(ctx, req.GetName(), req.GetUrl())
	if errors.Is(err, store.ErrMemberAway) || errors.Is(err, store.ErrUnavailable) {
		return nil, status.Error(codes.Unavailable, err.Error())
	}
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	c.Log.Info("etcd member of another coordinator admitted", "id", req.GetName(), "url", req.GetUrl())
	out := &pb.AdmitResponse{}
	for _, m := range all {
		out.Members = append(out.Members, &pb.EtcdMember{Id: m.ID, Name: m.Name, Peers: m.Peers, Votes: m.Votes})
	}
	return out, nil
}

// inJoinOrder returns the records in the order in which their coordinators joined.
func inJoinOrder(all []store.Entry[*pb.CoordinatorRecord]) []*pb.CoordinatorRecord {
	slices.SortFunc(all, func(a, b store.Entry[*pb.CoordinatorRecord]) int { return cmp.Compare(a.Created, b.Created) })
	var out []*pb.CoordinatorRecord
	for _, e := range all {
		out = append(out, e.Value)
	}
	return out
}

// Follow calls changed with all coordinators in the order in which they joined: at once, and
// whenever one joins, leaves or moves. It returns when ctx ends.
func Follow(ctx context.Context, s *store.Store, changed func([]*pb.CoordinatorRecord) error) error {
	known := map[string]store.Entry[*pb.CoordinatorRecord]{}
	return store.Watch(ctx, s, store.Coordinators(), func(c store.Change[*pb.CoordinatorRecord]) error {
		if c.Reset {
			clear(known)
		}
		for _, key := range c.Deleted {
			delete(known, key)
		}
		for _, e := range c.Entries {
			known[e.Key] = e
		}
		var all []store.Entry[*pb.CoordinatorRecord]
		for _, e := range known {
			all = append(all, e)
		}
		return changed(inJoinOrder(all))
	})
}

// ListCoordinators implements distorchv1.CoordinatorsServer.
func (c *Council) ListCoordinators(ctx context.Context, _ *pb.ListCoordinatorsRequest) (*pb.ListCoordinatorsResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	leader, err := c.Store.Leader(ctx)
	if err != nil && !errors.Is(err, store.ErrNotFound) && !errors.Is(err, store.ErrUnavailable) {
		return nil, toStatus(err)
	}
	votes := map[uint64]bool{}
	if c.Etcd != nil {
		for _, m := range c.Etcd.Members() {
			votes[m.ID] = m.Votes
		}
	}
	out := &pb.ListCoordinatorsResponse{}
	var asking sync.WaitGroup
	for _, r := range c.All() {
		s := &pb.CoordinatorStatus{Record: r, Answers: r.Id == c.Self, Leads: leader != "" && slices.Contains(r.Addresses, leader), Votes: votes[r.Member]}
		if m := protocol.Compare(fmt.Sprintf("coordinator %s (%.*s)", r.Name, ShortID, r.Id), r.Protocol, fmt.Sprintf("coordinator %.*s", ShortID, c.Self)); m != nil && r.Id != c.Self {
			s.Problem = m.Error()
		}
		out.Coordinators = append(out.Coordinators, s)
		if !s.Answers {
			asking.Go(func() {
				s.Answers = slices.ContainsFunc(r.Addresses, func(a string) bool { return c.Answers(ctx, a, r.Id) })
			})
		}
	}
	asking.Wait()
	out.MayFail = failureTolerance(out.Coordinators)
	return out, nil
}

// failureTolerance returns how many responsive coordinators may fail without losing the quorum.
// With an external etcd, one coordinator is enough.
func failureTolerance(all []*pb.CoordinatorStatus) uint32 {
	voting, answering, elsewhere := 0, 0, 0
	for _, s := range all {
		switch {
		case s.Answers && s.Record.GetMember() == 0:
			elsewhere++
		case s.Votes:
			voting++
			if s.Answers {
				answering++
			}
		}
	}
	if voting == 0 {
		return uint32(max(0, elsewhere-1))
	}
	return uint32(max(0, answering-(voting/2+1)))
}

// RemoveCoordinator implements distorchv1.CoordinatorsServer. It marks another coordinator as
// removed, removes its etcd member, and deletes its record.
//
// It has no quorum check of its own. The embedded etcd refuses a removal that would lose the quorum
// (see store.Embedded.Remove), and the mark is then deleted again. With an external etcd,
// coordinators are not etcd members, so removing one cannot affect the quorum.
func (c *Council) RemoveCoordinator(ctx context.Context, req *pb.RemoveCoordinatorRequest) (*pb.RemoveCoordinatorResponse, error) {
	if err := requireOperator(ctx); err != nil {
		return nil, toStatus(err)
	}
	snap, err := store.List(ctx, c.Store, store.Coordinators())
	if err != nil {
		return nil, toStatus(err)
	}
	r, err := findCoordinator(inJoinOrder(snap.Entries), req.GetName())
	switch {
	case err != nil:
		return nil, toStatus(err)
	case r.Id == c.Self:
		return nil, toStatus(invalid("coordinator %s cannot remove itself; send the request to another coordinator with --coordinator, or, if it is the only one, run `distorch leave --end-cluster` on its machine", req.GetName()))
	}
	// Write the mark first, so that the coordinator cannot rejoin with its old token.
	if err := retryWrite(ctx, func(ctx context.Context) error {
		_, err := store.Put(ctx, c.Store, store.RemovedKey(r.Id), &pb.RemovedRecord{Name: r.Name, SinceUnix: time.Now().Unix()})
		return err
	}); err != nil {
		return nil, toStatus(err)
	}
	switch err := c.removeEtcdMember(ctx, r); {
	case errors.Is(err, store.ErrMemberAway):
		return nil, toStatus(errors.Join(err, c.undoRemoval(ctx, r)))
	case err != nil: // etcd may have removed the member, so the mark stays for finishRemovals
		return nil, toStatus(fmt.Errorf("the removal of coordinator %s is not confirmed, and continues in the background: %w", r.Name, err))
	}
	if err := c.deleteRecord(ctx, r, 0); err != nil {
		return nil, toStatus(err)
	}
	c.Log.Info("coordinator removed", "name", r.Name, "id", r.Id)
	return &pb.RemoveCoordinatorResponse{}, nil
}

// removeEtcdMember removes the etcd member of a coordinator that is marked as removed.
func (c *Council) removeEtcdMember(ctx context.Context, r *pb.CoordinatorRecord) error {
	if c.Etcd == nil || r.Member == 0 {
		return nil
	}
	return c.Etcd.Remove(ctx, r.Member)
}

// deleteRecord deletes a coordinator's record at a revision, or at any if that is 0. It continues
// after ctx ends, because a coordinator that removes itself stops with its etcd.
func (c *Council) deleteRecord(ctx context.Context, r *pb.CoordinatorRecord, revision int64) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	return retryWrite(ctx, func(ctx context.Context) error {
		return store.Delete(ctx, c.Store, store.CoordinatorKey(r.Id), revision)
	})
}

// finishRemovalsInterval is how often a coordinator looks for interrupted removals.
const finishRemovalsInterval = 5 * time.Second

// Run finishes the removals that another coordinator began before it stopped, until ctx ends. When
// a cluster shrinks to one coordinator, all others may stop at the same time.
func (c *Council) Run(ctx context.Context) error {
	for {
		if err := c.finishRemovals(ctx); err != nil && ctx.Err() == nil {
			c.Log.Debug("cannot finish the removal of a coordinator", "error", err)
		}
		if !backoff.Sleep(ctx, finishRemovalsInterval) {
			return nil
		}
	}
}

func (c *Council) finishRemovals(ctx context.Context) error {
	if len(c.All()) < 2 {
		return nil
	}
	all, err := store.List(ctx, c.Store, store.Coordinators())
	if err != nil {
		return err
	}
	for _, e := range all.Entries {
		if e.Value.Id == c.Self {
			continue
		}
		if _, err := store.Get(ctx, c.Store, store.RemovedKey(e.Value.Id)); err != nil {
			if errors.Is(err, store.ErrNotFound) {
				continue
			}
			return err
		}
		if err := c.removeEtcdMember(ctx, e.Value); err != nil {
			return err
		}
		if err := c.deleteRecord(ctx, e.Value, e.Revision); err != nil {
			return err
		}
		c.Log.Info("interrupted removal of a coordinator finished", "name", e.Value.Name, "id", e.Value.Id)
	}
	return nil
}

// cleanupTimeout bounds the writes that complete or undo a removal.
const cleanupTimeout = 10 * time.Second

// undoRemoval deletes the mark that a coordinator was removed. It continues after ctx ends.
func (c *Council) undoRemoval(ctx context.Context, r *pb.CoordinatorRecord) error {
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), cleanupTimeout)
	defer cancel()
	err := retryWrite(ctx, func(ctx context.Context) error { return store.Delete(ctx, c.Store, store.RemovedKey(r.Id), 0) })
	if err != nil {
		return fmt.Errorf("the removal of coordinator %s is incomplete; remove it again when the other coordinators are back: %w", r.Name, err)
	}
	return nil
}

// writeAttemptTimeout bounds one attempt of a write, which is lost if the etcd leader fails.
const writeAttemptTimeout = 1500 * time.Millisecond

// retryWrite retries an idempotent write while etcd is unavailable and has a quorum.
func retryWrite(ctx context.Context, write func(context.Context) error) error {
	for {
		once, cancel := context.WithTimeout(ctx, writeAttemptTimeout)
		err := write(once)
		cancel()
		_, lost := errors.AsType[*store.LostError](err)
		if lost || !errors.Is(err, store.ErrUnavailable) || !backoff.Sleep(ctx, firstRetry) {
			return err
		}
	}
}

// ShortID is how many digits of a coordinator's id name it.
const ShortID = 8

// findCoordinator finds a coordinator by its machine's name, its id or an address.
func findCoordinator(all []*pb.CoordinatorRecord, name string) (*pb.CoordinatorRecord, error) {
	var found []*pb.CoordinatorRecord
	var names, at []string
	for _, r := range all {
		names = append(names, r.Name)
		if r.Name == name || r.Id == name || len(name) >= ShortID && strings.HasPrefix(r.Id, name) || slices.Contains(r.Addresses, name) {
			found = append(found, r)
			at = append(at, r.Addresses...)
		}
	}
	switch len(found) {
	case 0:
		return nil, &UnknownError{Kind: "coordinator", Name: name, Nearest: nearest(name, names), Advice: "`distorch coordinators` lists them"}
	case 1:
		return found[0], nil
	}
	return nil, invalid("%d coordinators have the name %s; name one by its address: %s", len(found), name, fmt.Sprint(at))
}
