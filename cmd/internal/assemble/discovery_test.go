// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/test/support/memnet"
	"github.com/distorch/distorch/transport/identity"
)

// offlineNetwork connects only to loopback.
type offlineNetwork struct{ *memnet.Network }

func (n offlineNetwork) Dial(ctx context.Context, address string) (net.Conn, error) {
	if !hostport.AllLocal([]string{address}) {
		return nil, errors.New("network is unreachable")
	}
	return n.Network.Dial(ctx, address)
}

func TestOnePCNeedsNoNetwork(t *testing.T) { simulate(t, testOnePCNeedsNoNetwork) }

func testOnePCNeedsNoNetwork(t *testing.T) {
	ports := new(memnet.Network)
	networks.Store(t.Name(), offlineNetwork{ports})
	cfg, err := config.Load(nil, "")
	if err != nil {
		t.Fatal(err)
	}
	small := testConfig(t.TempDir())
	small.Agent.Listen = cfg.Agent.Listen
	cfg.DataDir, cfg.Agent, cfg.Models, cfg.Address = small.DataDir, small.Agent, small.Models, "203.0.113.1"
	dir := openDir(t, cfg.DataDir)
	ca, err := dir.InitCluster(time.Now())
	if err != nil {
		t.Fatal(err)
	}
	dir.SaveCluster(identity.Cluster{ID: ca.Cluster(), Coordinators: []string{"203.0.113.1:7801"}}) // as an earlier release left it
	reach, err := advertise.ForCoordinator(t.Context(), cfg)
	if err != nil {
		t.Fatal(err)
	}
	co := startCoordinator(t, cfg, func(c *Coordinator) { c.Reach, c.Agent = reach, true })
	if err := LocalAgent(testContext(t), dir, "den", time.Now()); err != nil {
		t.Fatal(err)
	}
	startAgentWith(t, "den", "", cfg, func(a *Agent) {
		a.Reach, a.NotReady = reach, func() { t.Error("the own agent counts as unreachable") }
	})
	saved, err := dir.Cluster()
	if err != nil || !cmp.Equal(saved.Etcd, []string{"https://127.0.0.1:7802"}) {
		t.Fatalf("saved %v, %v", saved, err)
	}
	co.address = saved.Coordinators[0]
	conn := operator(t, co)
	deploy(t, conn)
	await(t, conn, "a stage on the own agent", ready)
	if _, _, err := runForward(t, conn); err != nil {
		t.Fatal(err)
	}
}

func TestAgentFindsOnlyItsCluster(t *testing.T) { simulate(t, testAgentFindsOnlyItsCluster) }

func testAgentFindsOnlyItsCluster(t *testing.T) {
	co, other := startCoordinator(t, testConfig(t.TempDir())), startCoordinator(t, testConfig(t.TempDir()))
	cfg := testConfig(t.TempDir())
	a := Agent{Config: cfg, Dir: openDir(t, cfg.DataDir), Log: slog.New(slog.DiscardHandler)}
	if err := JoinCluster(testContext(t), a.Dir, token(t, operator(t, co)), "attic"); err != nil {
		t.Fatal(err)
	}
	if a.clusterSearch() != nil {
		t.Error("an agent of a cluster on loopback searches the network")
	}
	creds, err := a.Dir.Load(identity.SlotNode)
	if err != nil {
		t.Fatal(err)
	}
	gone := identity.Cluster{ID: creds.Self().Cluster, Etcd: []string{"https://127.0.0.1:1"}, Coordinators: []string{"127.0.0.1:2"}}
	a.Dir.SaveCluster(gone)
	cfg.Client.Coordinator = other.address
	failAtOnce := func(context.Context) bool { return false }
	if err := a.addressKeeper(creds, nil).FindDuring(testContext(t), failAtOnce); err == nil || !strings.Contains(err.Error(), "--coordinator IP:2") {
		t.Errorf("another cluster: %v", err)
	}
	if now, err := a.Dir.Cluster(); err != nil || !cmp.Equal(now, gone) {
		t.Errorf("another cluster changed the addresses to %v, %v", now, err)
	}
	cfg.Client.Coordinator = co.address
	begin := time.Now()
	st, err := a.awaitStore(testContext(t), creds)
	if err != nil {
		t.Fatal(err)
	}
	st.Close()
	if waited := time.Since(begin); waited > 3*time.Second { // of virtual time
		t.Errorf("the agent waited %v for the old address", waited)
	}
	a.Dir.SaveCluster(gone)
	startAgentWith(t, "attic", "", cfg)
	if now, err := a.Dir.Cluster(); err != nil || now.Coordinators[0] != co.address {
		t.Errorf("the agent saved %v, %v", now, err)
	}
}
