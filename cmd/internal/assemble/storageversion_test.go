// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"log/slog"
	"testing"

	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

func TestCoordinatorRefusesNewerState(t *testing.T) { simulate(t, testCoordinatorRefusesNewerState) }

func testCoordinatorRefusesNewerState(t *testing.T) {
	ctx, cfg := testContext(t), testConfig(t.TempDir())
	dir := openDir(t, cfg.DataDir)
	must := func(err error) {
		t.Helper()
		if err != nil {
			t.Fatal(err)
		}
	}
	c := Coordinator{Config: cfg, Dir: dir, Version: "v1", Log: slog.New(slog.DiscardHandler)}
	ready, ended := make(chan struct{}), make(chan error, 1)
	c.Ready = func(context.Context, string) { close(ready) }
	go func() { ended <- c.Run(ctx) }()
	select {
	case <-ready:
	case err := <-ended:
		t.Fatal(err)
	}
	cluster, err := dir.Cluster()
	must(err)
	creds, err := dir.Load(identity.SlotCoordinator)
	must(err)
	st, err := store.Open(ctx, store.Config{
		Endpoints: cluster.Etcd, TLS: creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}}),
	})
	must(err)
	if r, err := st.Storage().Read(ctx, storageversion.Current); err != nil || !r.IsCurrent() || r.Release != "v1" {
		t.Errorf("the state has the record %+v (%v), want that of the coordinator", r, err)
	}
	_ = st.Storage().Migrate(ctx, storageversion.Current+1, "v2") // The coordinator may stop its etcd meanwhile.
	must(st.Close())
	expectRefusal := func(when string, err error) {
		t.Helper()
		if _, isTooNew := errors.AsType[*storageversion.TooNewError](err); !isTooNew {
			t.Errorf("%s: %v", when, err)
		}
	}
	expectRefusal("while it runs", <-ended)
	c.Ready = nil
	expectRefusal("at its next start", c.Run(ctx))
}
