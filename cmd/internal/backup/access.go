// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"context"
	"log/slog"
	"path/filepath"

	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// Access lists, by name, the nodes and clients that a restored cluster admits.
type Access struct {
	Nodes, Clients []string
	// RemovedNodes and RevokedClients had access in the backup and have lost it since.
	RemovedNodes, RevokedClients []string
	// SuspendedClients may have been revoked after the backup. They have no access until an operator resumes them.
	SuspendedClients []string
	// Compared is false if the data directory had no readable state of this cluster, one that is
	// older than the backup, or one of several coordinators. All clients are then suspended.
	Compared bool
}

// restrictAccess applies the revocations that the data directory knows to the restored state, and
// fills the lists of s.Access.
func (s *Staged) restrictAccess(ctx context.Context, st *store.Store, known store.Revocations) error {
	self, err := s.Dir.Load(identity.SlotCoordinator)
	if err != nil {
		return err
	}
	a := &s.Access
	if a.RemovedNodes, a.RevokedClients, err = st.KeepRevocations(ctx, known, self.Self().ID); err != nil {
		return err
	}
	if !a.Compared {
		known = store.Revocations{}
	}
	if err := st.SuspendUnconfirmed(ctx, known); err != nil {
		return err
	}
	if a.Nodes, err = st.NodeNames(ctx); err != nil {
		return err
	}
	clients, err := store.List(ctx, st, store.Clients())
	for _, e := range clients.Entries {
		if e.Value.GetSuspended() {
			a.SuspendedClients = append(a.SuspendedClients, e.Part(1))
		} else {
			a.Clients = append(a.Clients, e.Part(1))
		}
	}
	return err
}

// revocationsIn returns the revocations that a data directory knows. Damage is no error, because it is
// a usual reason for a restore.
func revocationsIn(dir identity.Dir, log *slog.Logger) store.Revocations {
	known, err := store.ReadRevocations(filepath.Join(dir.Path(), etcdDir))
	if err != nil {
		log.Debug("cannot read the state that the restore replaces", "error", err)
	}
	ids, err := dir.Refused()
	if err != nil {
		log.Warn("cannot read the list of removed members", "error", err)
	}
	known.AddRemoved(ids)
	return known
}
