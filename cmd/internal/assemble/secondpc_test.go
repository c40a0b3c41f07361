// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// startGPUPC adds a PC like that of a cacheRig, with its own model folders.
func (r *cacheRig) startGPUPC(name string, dirs ...string) {
	r.Helper()
	other := &cacheRig{T: r.T, config: testConfig(r.TempDir())}
	other.config.Agent.Name, other.config.Agent.Engine = name, "native"
	other.config.Agent.Devices, other.config.Models.Dirs = r.config.Agent.Devices, dirs
	if err := JoinCluster(testContext(r.T), openDir(r.T, other.config.DataDir), token(r.T, r.conn), name); err != nil {
		r.Fatal(err)
	}
	other.startAgent()
}

func TestReplicaSurvivesAnEviction(t *testing.T) { simulate(t, testReplicaSurvivesAnEviction) }

func testReplicaSurvivesAnEviction(t *testing.T) {
	home, _, _ := ownCopy(t)
	dir, path, _ := ownCopy(t)
	pc := newCacheRig(t, func(c *config.Config) { c.Models.Dirs = []string{home} })
	r := newReplicaRig(t, pc.conn)
	pc.startGPUPC("attic", dir)
	r.awaitReplicas(false, "pc attic")
	defer scrambleUnnoticed(t, path)() // another load on attic would change its output

	other := layeredDemoSpec()
	other["excludes"] = []string{"attic"}
	stranger := newWebClient(t, pc.conn, "stranger") // The first client's deployment of that file would replace demo.
	evict := func() {
		t.Helper()
		r.client.json("DELETE", "/v1/runs/batch", nil)
		stranger.json("PUT", "/v1/deployments/other", other)
		pc.image(stranger, "other")
		pc.expect(r.client, "demo:evicted:ram other:ready:gpu")
	}
	hasReplica := func() bool {
		return strings.Contains(fmt.Sprint(r.client.json("GET", "/v1/deployments/demo", nil)["message"]), "its replica on attic stays loaded")
	}
	for range 2 {
		evict()
		a := r.forward(0, map[string]string{"Distorch-Replica": "attic", "Distorch-Replica-Only": "1"})
		if a.node != "attic" || a.out != r.want {
			t.Fatalf("after the eviction: status %d from node %q, bit-identical: %v", a.status, a.node, a.out == r.want)
		}
	}
	if evict(); !hasReplica() {
		t.Error("the status does not name the replica")
	}
	if v := r.client.json("POST", "/v1/free", nil); fmt.Sprint(v["deferred"]) != "[]" || hasReplica() {
		t.Errorf("free: %v; the replica stays: %t", v, hasReplica())
	}
}

func TestSecondPCJoinsAfterItsCopy(t *testing.T) { simulate(t, testSecondPCJoinsAfterItsCopy) }

func testSecondPCJoinsAfterItsCopy(t *testing.T) {
	pc := newCacheRig(t)
	pc.startGPUPC("attic", t.TempDir())
	r := newReplicaRig(t, pc.conn)
	r.check("a forward of the first run", r.forward(0, nil), "pc", "1")
	r.awaitReplicas(false, "pc attic")
	if s := await(t, r.conn, "a status", func(*pb.DeploymentStatus) bool { return true }); !slices.Contains(s.Holders, "attic") {
		t.Errorf("attic joined before its copy was complete: the file is on %v", s.Holders)
	}
	r.check("a later forward of the same run", r.forward(1, map[string]string{"Distorch-Replica": "attic"}), "attic", "1")
}
