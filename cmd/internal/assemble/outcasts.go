// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"bytes"
	"context"
	"errors"
	"log/slog"
	"maps"
	"path"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// olderAgain is how often a coordinator is asked again that is too old to tell agents
	// who was removed.
	olderAgain = 5 * time.Minute
	// reportAgain is the pause after a failed report of lost removals.
	reportAgain = time.Second
)

// errNotReported ends a watch whose list lacks removals that could not be reported.
var errNotReported = errors.New("cannot report the removals that the cluster's state lacks")

// removals are removal records by member id.
type removals = map[string]*pb.RemovedRecord

// outcasts keeps members out that were removed, over every port of this process.
type outcasts struct {
	store *store.Store
	dir   identity.Dir
	creds *identity.Credentials
	log   *slog.Logger
	// report hands back removals that the cluster's list lacks, as after a restore. It returns
	// the ids of those that are in force. The other members have joined again.
	report func(context.Context, removals) ([]string, error)
}

// recall takes the list of the last run: the port opens before the cluster's is read.
func (o *outcasts) recall() error {
	ids, err := o.dir.Refused()
	o.creds.Refuse(ids)
	return err
}

// follow takes the cluster's list, now and whenever it changes, until ctx ends.
func (o *outcasts) follow(ctx context.Context) error {
	removed := o.saved()
	for {
		err := store.Watch(ctx, o.store, store.Removed(), func(c store.Change[*pb.RemovedRecord]) error {
			return o.apply(ctx, removed, c)
		})
		pause := reportAgain
		if !errors.Is(err, errNotReported) {
			if !errors.Is(err, store.ErrDenied) {
				return err
			}
			if _, err := store.List(ctx, o.store, store.Nodes()); errors.Is(err, store.ErrDenied) {
				return err // it is this one that was removed
			}
			pause = olderAgain
		}
		o.log.Debug("the list of removed members is read again later", "error", err)
		select {
		case <-time.After(pause):
		case <-ctx.Done():
			return nil
		}
	}
}

// apply updates removed by a change of the cluster's list. A removal with a proof that is missing
// from a complete list is dropped only when a coordinator has said that it is not in force.
func (o *outcasts) apply(ctx context.Context, removed removals, c store.Change[*pb.RemovedRecord]) error {
	lost := removals{}
	if c.Reset {
		maps.DeleteFunc(removed, func(_ string, r *pb.RemovedRecord) bool { return len(r.GetProof()) == 0 })
		maps.Copy(lost, removed)
	}
	for _, key := range c.Deleted {
		delete(removed, path.Base(key))
	}
	for _, e := range c.Entries {
		removed[path.Base(e.Key)] = e.Value
		delete(lost, path.Base(e.Key))
	}
	o.take(removed)
	if len(lost) == 0 {
		return nil
	}
	inForce, err := o.report(ctx, lost)
	if err != nil {
		return errors.Join(errNotReported, err)
	}
	for id, r := range lost {
		if slices.Contains(inForce, id) {
			o.log.Info("a removal that the cluster's state had lost is in force again", "node", r.GetName(), "node_id", id)
		} else {
			delete(removed, id)
		}
	}
	o.take(removed)
	return nil
}

// saved returns the records of the last run. It never returns nil.
func (o *outcasts) saved() removals {
	var kept pb.ReportRemovalsRequest
	raw, err := o.dir.Removals()
	if err == nil {
		err = proto.Unmarshal(raw, &kept)
	}
	if err != nil {
		o.log.Warn("cannot read the saved removals; the cluster's list replaces them", "error", err)
	}
	removed := removals{}
	maps.Copy(removed, kept.GetRemovals())
	return removed
}

// take refuses the removed members and saves the list for the next start.
func (o *outcasts) take(removed removals) {
	ids := slices.Sorted(maps.Keys(removed))
	o.creds.Refuse(ids)
	if err := errors.Join(o.saveIDs(ids), o.saveRecords(removed)); err != nil {
		o.log.Warn("cannot save the list of removed members; after a restart it is unknown until the cluster's state is read", "error", err)
	}
}

func (o *outcasts) saveIDs(ids []string) error {
	if kept, err := o.dir.Refused(); err == nil && slices.Equal(kept, ids) {
		return nil
	}
	return o.dir.SaveRefused(ids)
}

func (o *outcasts) saveRecords(removed removals) error {
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(&pb.ReportRemovalsRequest{Removals: removed})
	if err != nil {
		return err
	}
	if kept, err := o.dir.Removals(); err == nil && bytes.Equal(kept, raw) {
		return nil
	}
	return o.dir.SaveRemovals(raw)
}
