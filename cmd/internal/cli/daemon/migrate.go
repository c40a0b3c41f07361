// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"context"

	"github.com/distorch/distorch/coordinator/migrate"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/transport/identity"
)

// migrateDir brings a data directory to the current storage version.
//
// A coordinator and an agent may share the directory, so converting files takes the locks of both. The caller
// must hold neither.
func migrateDir(ctx context.Context, dir identity.Dir, release string) error {
	if err := checkStateOwner(dir.Path()); err != nil {
		return err
	}
	place := migrate.Directory(dir.Path())
	if r, err := place.Read(ctx, storageversion.Current); err != nil || r.IsCurrent() {
		return err
	}
	if !migrate.HasOldFiles(dir.Path()) {
		// The files are usable without the record, so a full or read-only disk need not stop the program.
		_ = place.Swap(ctx, nil, storageversion.Record{Version: storageversion.Current, Release: release}.Encode()) //nolint:errcheck // The next start tries again.
		return nil
	}
	locks, err := awaitLocks(ctx, dir, componentCoordinator, componentAgent)
	if err != nil {
		if !migrate.HasOldFiles(dir.Path()) { // The process that holds the lock has converted them meanwhile.
			return nil
		}
		return err
	}
	defer func() { _ = unlock(locks) }() // nothing was written to them
	return place.Migrate(ctx, storageversion.Current, release)
}
