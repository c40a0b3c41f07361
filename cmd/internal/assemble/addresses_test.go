// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// A node that knows addresses where nobody is any more learns the right ones from
// another token of its cluster; one of another cluster changes nothing.
func TestTokenTellsNewAddresses(t *testing.T) { simulate(t, testTokenTellsNewAddresses) }

func testTokenTellsNewAddresses(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	conn := operator(t, co)
	cfg := testConfig(t.TempDir())
	startAgentWith(t, "bert", token(t, conn), cfg).stop()
	dir := openDir(t, cfg.DataDir)
	right, err := dir.Cluster()
	if err != nil {
		t.Fatal(err)
	}
	gone := identity.Cluster{ID: right.ID, Etcd: []string{"https://127.0.0.1:1"}, Coordinators: []string{"127.0.0.1:2"}}
	if err := dir.SaveCluster(gone); err != nil {
		t.Fatal(err)
	}
	other := startCoordinator(t, testConfig(t.TempDir()))
	if err := JoinCluster(testContext(t), dir, token(t, operator(t, other)), "bert"); err == nil || !strings.Contains(err.Error(), "another cluster") {
		t.Errorf("a token of another cluster: %v", err)
	}
	if now, err := dir.Cluster(); err != nil || !cmp.Equal(now, gone) {
		t.Errorf("it left %v, %v", now, err)
	}
	startAgentWith(t, "bert", token(t, conn), cfg)
	if now, err := dir.Cluster(); err != nil || now.Etcd[0] != right.Etcd[0] || now.Coordinators[0] != co.address {
		t.Errorf("the agent runs and knows %v (%v)", now, err)
	}
}

// Others than the cluster's machines are not told where it is.
func TestDirectoryIsForMembers(t *testing.T) { simulate(t, testDirectoryIsForMembers) }

func testDirectoryIsForMembers(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	told, err := pb.NewDirectoryClient(operator(t, co)).Addresses(t.Context(), &pb.AddressesRequest{})
	if err != nil || !cmp.Equal(told.Coordinators, []string{co.address}) {
		t.Errorf("an operator is told %v, %v", told, err)
	}
}
