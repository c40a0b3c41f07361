// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"log/slog"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// TestExternalEtcd: with an etcd of the user's, with a CA of its own, an agent has no
// certificate for it and works all the same.
func TestExternalEtcd(t *testing.T) { simulate(t, testExternalEtcd) }

func testExternalEtcd(t *testing.T) {
	dir := openDir(t, filepath.Join(t.TempDir(), "etcd"))
	ca, err := dir.InitCluster(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	for slot, role := range map[identity.Slot]identity.Role{identity.SlotEtcd: identity.RoleEtcd, identity.SlotCoordinator: identity.RoleCoordinator} {
		if _, err := dir.Ensure(ca, slot, identity.Subject{Role: role, Name: "theirs", Hosts: []string{"127.0.0.1"}}, time.Now()); err != nil {
			t.Fatal(err)
		}
	}
	etcd, err := store.StartEmbedded(testContext(t), store.EmbeddedConfig{
		Dir: filepath.Join(dir.Path(), "etcd"), Address: "127.0.0.1:0", Cluster: ca.Cluster(), Volatile: true,
		CertFile: dir.CertFile(identity.SlotEtcd), KeyFile: dir.KeyFile(identity.SlotEtcd), CAFile: dir.CAFile(),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = etcd.Close() })

	cfg := testConfig(t.TempDir())
	cfg.Coordinator.Etcd.Endpoints, cfg.Coordinator.Etcd.Prefix = etcd.Endpoints(), "/team-a"
	cfg.Coordinator.Etcd.CAFile = dir.CAFile()
	cfg.Coordinator.Etcd.CertFile, cfg.Coordinator.Etcd.KeyFile = dir.CertFile(identity.SlotCoordinator), dir.KeyFile(identity.SlotCoordinator)
	co := startCoordinator(t, cfg)
	conn := operator(t, co)
	startAgent(t, "a", token(t, conn), t.TempDir())
	deploy(t, conn)
	await(t, conn, "the stage", ready)

	// Another cluster there would write over this one's state.
	other := testConfig(t.TempDir())
	other.Coordinator.Etcd = cfg.Coordinator.Etcd
	err = Coordinator{Config: other, Dir: openDir(t, other.DataDir), Version: "test", Log: slog.New(slog.DiscardHandler)}.Run(testContext(t))
	if err == nil || !strings.Contains(err.Error(), "coordinator.etcd.prefix") {
		t.Errorf("a second cluster under one prefix: %v", err)
	}
}
