// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package store

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/distorch/distorch/internal/base/storageversion"
)

func TestNewerStorageVersionStopsACoordinator(t *testing.T) {
	simulate(t, func(t *testing.T, b *bench) {
		const current = storageversion.Current
		ctx, older, newer := t.Context(), b.coordinator(t), b.coordinator(t).Storage()
		if err := older.Storage().Migrate(ctx, current, "v1"); err != nil {
			t.Fatal(err)
		}
		if r, err := newer.Read(ctx, current); err != nil || r.Release != "v1" {
			t.Fatalf("the record is %+v: %v", r, err)
		}
		if err := newer.Swap(ctx, nil, []byte("outdated")); !errors.Is(err, storageversion.ErrChanged) {
			t.Errorf("a write that has not seen the record: %v", err)
		}
		stopped := make(chan error, 1)
		go func() { stopped <- older.GuardStorageVersion(ctx) }()
		synctest.Wait()
		if len(stopped) > 0 {
			t.Fatalf("the guard ends at its own version: %v", <-stopped)
		}

		killed := errors.New("killed")
		newer.Steps = map[int]storageversion.Step{current + 1: func(context.Context) error { return killed }}
		if err := newer.Migrate(ctx, current+1, "v2"); !errors.Is(err, killed) {
			t.Fatal(err)
		}
		for what, err := range map[string]error{"running": <-stopped, "starting": older.Storage().Migrate(ctx, current, "v1")} {
			if tooNew, ok := errors.AsType[*storageversion.TooNewError](err); !ok || tooNew.Found.Release != "v2" {
				t.Errorf("a %s coordinator: %v", what, err)
			}
		}
	})
}
