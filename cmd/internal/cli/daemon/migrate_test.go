// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"errors"
	"testing"

	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/transport/identity"
)

func TestMigrationNeedsTheWholeDirectory(t *testing.T) {
	const next = storageversion.Current + 1
	dir, err := identity.OpenDir(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	if err := migrateDir(t.Context(), dir, storageversion.Current, "v1"); err != nil {
		t.Fatal(err)
	}
	agent, err := lockComponents(dir, componentAgent)
	if err != nil {
		t.Fatal(err)
	}
	if err := migrateDir(t.Context(), dir, storageversion.Current, "v1"); err != nil {
		t.Errorf("the same version beside an agent: %v", err)
	}
	if _, isInUse := errors.AsType[*inUseError](migrateDir(t.Context(), dir, next, "v2")); !isInUse {
		t.Error("a migration does not ask to stop the running agent")
	}
	if err := errors.Join(unlock(agent), migrateDir(t.Context(), dir, next, "v2")); err != nil {
		t.Fatal(err)
	}
	_, err = identity.OpenDir(dir.Path())
	if _, isTooNew := errors.AsType[*storageversion.TooNewError](err); !isTooNew {
		t.Errorf("opening the migrated directory: %v", err)
	}
}
