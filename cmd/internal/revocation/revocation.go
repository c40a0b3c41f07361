// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package revocation enforces the cluster's revocation list: a node or coordinator that was removed
// cannot connect to this process, although its certificate is still valid.
//
// Package assemble imports it and runs one List for each agent and coordinator.
package revocation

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

	"github.com/distorch/distorch/internal/base/backoff"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// reportRetry is the delay after a failed report of lost removals.
	reportRetry = time.Second
)

// errNotReported ends a watch whose list lacks removals that could not be reported.
var errNotReported = errors.New("cannot report the removals that the cluster's state lacks")

// Removals are removal records by member id.
type Removals = map[string]*pb.RemovedRecord

// List makes every port of this process refuse removed members.
type List struct {
	Store       *store.Store
	Dir         identity.Dir
	Credentials *identity.Credentials
	Log         *slog.Logger
	// Report hands a coordinator the removals that the cluster's list lacks, as after a restore.
	// It returns the ids of those that are in force. The other members have joined again.
	Report func(context.Context, Removals) ([]string, error)
}

// Load enforces the list that the last run saved, because the port opens before the cluster's list
// is read.
func (l *List) Load() error {
	ids, err := l.Dir.Refused()
	l.Credentials.Refuse(ids)
	return err
}

// Run enforces the cluster's list, now and whenever it changes, until ctx ends.
func (l *List) Run(ctx context.Context) error {
	removed := l.Saved()
	for {
		err := store.Watch(ctx, l.Store, store.Removed(), func(c store.Change[*pb.RemovedRecord]) error {
			return l.apply(ctx, removed, c)
		})
		if !errors.Is(err, errNotReported) {
			return err
		}
		l.Log.Debug("cannot read the revocation list; retrying later", "error", err)
		if !backoff.Sleep(ctx, reportRetry) {
			return nil
		}
	}
}

// apply updates removed by a change of the cluster's list. A removal with a proof that is missing
// from a complete list is dropped only when a coordinator has said that it is not in force.
func (l *List) apply(ctx context.Context, removed Removals, c store.Change[*pb.RemovedRecord]) error {
	lost := Removals{}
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
	l.enforce(removed)
	if len(lost) == 0 {
		return nil
	}
	inForce, err := l.Report(ctx, lost)
	if err != nil {
		return errors.Join(errNotReported, err)
	}
	for id, r := range lost {
		if slices.Contains(inForce, id) {
			l.Log.Info("a removal that the cluster's state had lost is in force again", "node", r.GetName(), "node_id", id)
		} else {
			delete(removed, id)
		}
	}
	l.enforce(removed)
	return nil
}

// Saved returns the records that the last run saved. It never returns nil.
func (l *List) Saved() Removals {
	var kept pb.ReportRemovalsRequest
	raw, err := l.Dir.Removals()
	if err == nil {
		err = proto.Unmarshal(raw, &kept)
	}
	if err != nil {
		l.Log.Warn("cannot read the saved removals; the cluster's list replaces them", "error", err)
	}
	removed := Removals{}
	maps.Copy(removed, kept.GetRemovals())
	return removed
}

// enforce refuses the removed members and saves the list for the next start.
func (l *List) enforce(removed Removals) {
	ids := slices.Sorted(maps.Keys(removed))
	l.Credentials.Refuse(ids)
	if err := errors.Join(l.saveIDs(ids), l.saveRecords(removed)); err != nil {
		l.Log.Warn("cannot save the list of removed members; after a restart it is unknown until the cluster's state is read", "error", err)
	}
}

func (l *List) saveIDs(ids []string) error {
	if kept, err := l.Dir.Refused(); err == nil && slices.Equal(kept, ids) {
		return nil
	}
	return l.Dir.SaveRefused(ids)
}

func (l *List) saveRecords(removed Removals) error {
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(&pb.ReportRemovalsRequest{Removals: removed})
	if err != nil {
		return err
	}
	if kept, err := l.Dir.Removals(); err == nil && bytes.Equal(kept, raw) {
		return nil
	}
	return l.Dir.SaveRemovals(raw)
}
