// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"os"
	"slices"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// withMeasurements is an option of startAgentWith. The agent measures its copies, disk and links, and learns.
func withMeasurements(a *Agent) { a.alwaysMeasures = true }

func TestFixedRates(t *testing.T) { simulate(t, testFixedRates) }

func testFixedRates(t *testing.T) {
	conn := operator(t, startCoordinator(t, testConfig(t.TempDir())))
	cfg := testConfig(t.TempDir())
	cfg.Agent.Devices = []config.Device{{Name: "sim:0", Memory: 60e6, H2D: 4e8}, {Name: "cpu", Off: true}}
	startAgentWith(t, "a", token(t, conn), cfg, withPace, func(a *Agent) { a.Measure = nil })
	res, err := pb.NewControlClient(conn).ListNodes(t.Context(), &pb.ListNodesRequest{})
	if err != nil {
		t.Fatal(err)
	}
	node := res.Nodes[0]
	gpu := node.Record.Devices[0]
	got := []float64{gpu.Rates[0].LinearFlopsPerSecond, gpu.HostToDeviceBytesPerSecond, node.Record.DiskBytesPerSecond, node.Record.DecodeBytesPerSecond, node.Link.NicBytesPerSecond}
	if want := []float64{1e11, 4e8, 1e9, 1e9, 1e7}; !slices.Equal(got, want) {
		t.Errorf("rates are %v, want %v", got, want)
	}
	deploy(t, conn)
	await(t, conn, "ready", ready)
	for range 12 {
		if _, stats, err := runForward(t, conn); err != nil || stats[0].GetFeedback() != nil {
			t.Fatalf("a forward gave %v, %v, want no correction factor", stats, err)
		}
	}
	if saved, _ := os.ReadDir(string(Calibrations(cfg.DataDir))); len(saved) > 0 {
		t.Errorf("fixed rates were saved as a calibration: %v", saved)
	}
}
