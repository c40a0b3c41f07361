// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestAgentRegistersAfterAnOutageDuringItsStart(t *testing.T) {
	simulate(t, testAgentRegistersAfterAnOutageDuringItsStart)
}

func testAgentRegistersAfterAnOutageDuringItsStart(t *testing.T) {
	coConfig, cfg := testConfig(t.TempDir()), testConfig(t.TempDir())
	co, dir := startCoordinator(t, coConfig), openDir(t, cfg.DataDir)
	cfg.Agent.Name = "a"
	if err := JoinCluster(testContext(t), dir, token(t, operator(t, co)), "a"); err != nil {
		t.Fatal(err)
	}
	cluster, err := co.dir.Cluster()
	if err != nil {
		t.Fatal(err)
	}
	outage, registered := make(chan struct{}), make(chan struct{})
	agent := start(t, "agent a", func(ctx context.Context, isMeasuring func(string)) error {
		return Agent{
			Config: cfg, Dir: dir, Version: "test", Log: slog.New(slog.DiscardHandler), Ready: func(string) { close(registered) },
			Measure: func(ctx context.Context, s engine.Session, d tensor.DType) ([]measure.Rates, error) {
				select {
				case <-outage:
				default:
					isMeasuring("")
					<-outage
				}
				return rates(ctx, s, d)
			},
		}.Run(ctx)
	})
	co.stop()
	close(outage)
	await := func(limit time.Duration) (isRegistered bool) {
		select {
		case err := <-agent.done:
			agent.done <- nil
			t.Fatalf("the agent ended: %v", err)
		case <-registered:
			return true
		case <-time.After(limit):
		}
		return false
	}
	if await(2 * time.Minute) { // longer than a lease and than any call to etcd
		t.Fatal("the agent registered without etcd")
	}
	coConfig.Coordinator.Listen, coConfig.Coordinator.Etcd.ClientListen = co.address, strings.TrimPrefix(cluster.Etcd[0], "https://")
	conn := operator(t, startCoordinator(t, coConfig))
	if !await(time.Minute) {
		t.Fatal("the agent did not register after the outage")
	}
	if res, err := pb.NewControlClient(conn).ListNodes(t.Context(), &pb.ListNodesRequest{}); err != nil || len(res.Nodes) != 1 {
		t.Errorf("nodes %v, error %v", res.GetNodes(), err)
	}
	agent.stop()
}
