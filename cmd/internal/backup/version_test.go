// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"errors"
	"os"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

func TestRestoreChecksTheStorageVersion(t *testing.T) {
	ctx, from := t.Context(), coordinator(t)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	future := storageversion.Record{Version: storageversion.Current + 1, Release: "v9"}
	must(storageversion.InDir(from.Path()).Migrate(ctx, storageversion.Current, "v1"))
	var present, futureState, futureFiles bytes.Buffer
	about, err := Write(ctx, from, "v1", time.Now(), &present, quiet)
	must(err)
	changeState(t, from, func(st *store.Store) error { return st.Storage().Migrate(ctx, future.Version, future.Release) })
	_, err = Write(ctx, from, "v1", time.Now(), &futureState, quiet)
	must(err)
	about.Storage, about.State = future, false
	z := gzip.NewWriter(&futureFiles)
	archive := tar.NewWriter(z)
	must(errors.Join(addState(archive, from, about, ""), archive.Close(), z.Close()))

	to, err := identity.OpenDir(t.TempDir())
	must(err)
	for name, file := range map[string]*bytes.Buffer{"state": &futureState, "files": &futureFiles} {
		_, err := Stage(ctx, file, to, quiet)
		if tooNew, ok := errors.AsType[*storageversion.TooNewError](err); !ok || tooNew.Found != future {
			t.Errorf("%s from the future: %v", name, err)
		}
		if left, err := os.ReadDir(to.Path()); err != nil || len(left) > 0 {
			t.Errorf("%s from the future: the directory has %v (%v)", name, left, err)
		}
	}
	staged, err := Stage(ctx, &present, to, quiet)
	must(err)
	_, err = staged.Adopt(to, time.Now())
	must(err)
	if r, err := storageversion.ReadDir(to.Path()); err != nil || r.Release != "v1" {
		t.Errorf("the restored directory has %+v (%v), want the record of the backup", r, err)
	}
}
