// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package farm

import (
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/comfy/pool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

func TestRemovingAWorkerRevokesOnlyItsLine(t *testing.T) {
	c, ctx := newTestCluster(t), t.Context()
	co := must(coordinator.New(coordinator.Config{
		Store: c.store, Credentials: c.identity(identity.RoleCoordinator, "coordinator"), Addresses: func() []string { return []string{"one:1"} },
		LeaseTTL: time.Hour,
	}))
	first, second := c.start("first", withoutAPI), c.start("second", withoutAPI)
	first.cluster.Store(co)
	second.cluster.Store(co)
	register := func(name string) pool.Registration {
		must(store.Create(ctx, c.store, store.ComfyWorkerKey(name), &pb.ComfyWorkerRecord{Name: name, Url: "http://" + name}))
		return pool.Registration{Name: name, URL: "http://" + name}
	}
	hasToken := func(client string) bool {
		_, err := store.Get(ctx, c.store, store.ClientKey(client))
		return !errors.Is(err, store.ErrNotFound)
	}
	guest, keeper := register("guest"), register(strings.Repeat("k", 60))
	guestLine, keeperLine := must(first.workerConnection(ctx, guest)), must(first.workerConnection(ctx, keeper))
	must(first.connection(ctx, store.SharedWorkersClient)) // as an earlier release did
	if guestLine == keeperLine || !hasToken("comfy-workers.guest") {
		t.Fatal("the workers have no lines of their own")
	}

	if err := c.store.RemoveComfyWorker(ctx, guest.Name); err != nil {
		t.Fatal(err)
	}
	if hasToken("comfy-workers.guest") || hasToken(store.SharedWorkersClient) {
		t.Error("a line that the removed worker may have received still works")
	}
	if _, err := first.workerConnection(ctx, guest); err == nil || hasToken("comfy-workers.guest") {
		t.Errorf("a pool that has not seen the removal made a new token (error: %v)", err)
	}
	if must(second.workerConnection(ctx, keeper)) != keeperLine {
		t.Error("the removal or the change of dispatcher replaced another worker's line")
	}
	if must(second.workerConnection(ctx, register("guest"))) == guestLine {
		t.Error("a worker that was registered again got its revoked line")
	}
}
