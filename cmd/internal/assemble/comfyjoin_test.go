// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"encoding/json"
	"net"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/comfyworker"
	"github.com/distorch/distorch/transport/identity"
)

// unconnectedPack is a ComfyUI whose node pack has no connection line.
var unconnectedPack = map[string]json.RawMessage{"DistorchLoadDiffusionModel": json.RawMessage(
	`{"input": {"required": {"model": [["(no cluster)"], {"distorch_problem": "no_connection"}]}}, "output": ["MODEL"]}`)}

func TestComfyWorkerJoinsWithItsAgent(t *testing.T) { simulate(t, testComfyWorkerJoinsWithItsAgent) }

func testComfyWorkerJoinsWithItsAgent(t *testing.T) {
	startWorker := func(address string) *comfyworker.Worker {
		return startComfyWorker(t, comfyworker.Config{Classes: unconnectedPack, Listen: address})
	}
	cfg := testConfig(t.TempDir())
	cfg.Comfy.Listen = "127.0.0.1:0"
	conn := operator(t, startCoordinator(t, cfg))
	control := pb.NewControlClient(conn)
	address := closedPort(t)
	cfg = testConfig(t.TempDir())
	_, cfg.Agent.ComfyWorker, _ = net.SplitHostPort(address)
	agent := startAgentWith(t, "den", token(t, conn), cfg)

	joined := startWorker(address)
	eventually(t, "the agent's ComfyUI has a connection line", func() bool { return joined.Connection() != "" })
	if _, err := identity.ParseConnection(joined.Connection()); err != nil {
		t.Error(err)
	}
	added := startWorker("")
	answer, err := control.AddComfyWorker(t.Context(), &pb.AddComfyWorkerRequest{Name: "attic", Url: added.URL()})
	if err != nil || answer.Worker.Problem != "" || added.Connection() == "" || added.Connection() == joined.Connection() {
		t.Errorf("`comfy add` did not give its worker a line of its own: %v, %v", answer, err)
	}

	agent.stop()
	if _, err := control.RemoveNode(t.Context(), &pb.RemoveNodeRequest{Name: "den"}); err != nil {
		t.Fatal(err)
	}
	list, err := control.ListComfyWorkers(t.Context(), &pb.ListComfyWorkersRequest{})
	if err != nil || len(list.Workers) != 1 || list.Workers[0].Record.Name != "attic" {
		t.Errorf("workers after `nodes remove`: %v, %v", list, err)
	}
}
