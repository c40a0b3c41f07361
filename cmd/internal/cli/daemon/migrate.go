// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"

	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/transport/identity"
)

// migrateDir brings a data directory to the storage version target. No version has needed a step yet.
//
// A coordinator and an agent may share the directory, so a migration takes the locks of both. The caller must
// hold neither.
func migrateDir(ctx context.Context, dir identity.Dir, target int, release string) error {
	if err := checkStateOwner(dir.Path()); err != nil {
		return err
	}
	place := storageversion.InDir(dir.Path())
	if r, err := place.Read(ctx, target); err != nil || r.Version < target || r.IsMigrating {
		locks, err := awaitLocks(ctx, dir, componentCoordinator, componentAgent)
		if err != nil {
			return err
		}
		defer func() { _ = unlock(locks) }() // nothing was written to them
	}
	return place.Migrate(ctx, target, release)
}
