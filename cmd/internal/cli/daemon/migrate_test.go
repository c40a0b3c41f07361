// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"errors"
	"fmt"
	"hash/crc32"
	"os"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/coordinator/migrate"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/transport/identity"
)

func TestOnlyOldFilesNeedTheWholeDirectory(t *testing.T) {
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	dir, err := identity.OpenDir(t.TempDir())
	must(err)
	expectCurrent := func(when string, want bool) {
		t.Helper()
		if r, err := storageversion.ReadDir(dir.Path()); err != nil || r.IsCurrent() != want || migrate.HasOldFiles(dir.Path()) == want {
			t.Errorf("%s: the record is %+v (%v)", when, r, err)
		}
	}
	agent, err := lockComponents(dir, componentAgent)
	must(err)
	must(migrateDir(t.Context(), dir, "v2"))
	expectCurrent("without old files, beside an agent", true)

	event := []byte(`{"record":{"kind":"plan_changed","fields":{"cause":"node_left","why":"node den left the cluster"}}}`)
	must(os.Remove(filepath.Join(dir.Path(), storageversion.File)))
	must(os.Mkdir(filepath.Join(dir.Path(), "history"), 0o700))
	must(os.WriteFile(filepath.Join(dir.Path(), "history", "events.log"), fmt.Appendf(nil, "%08x %s\n", crc32.ChecksumIEEE(event), event), 0o600))
	if _, isInUse := errors.AsType[*inUseError](migrateDir(t.Context(), dir, "v2")); !isInUse {
		t.Error("a migration does not ask to stop the running agent")
	}
	expectCurrent("with old files, beside an agent", false)
	must(errors.Join(unlock(agent), migrateDir(t.Context(), dir, "v2")))
	expectCurrent("with old files, alone", true)
}
