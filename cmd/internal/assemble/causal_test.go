// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"encoding/json"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/placement/planner/streamplan"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// A causal file works although an earlier release stored its record, and a file without the metadata gets the
// same graph with the option causal.
func TestCausalFilesAreDeployedAndForecast(t *testing.T) { simulate(t, testCausalFiles) }

func testCausalFiles(t *testing.T) {
	folder, files := t.TempDir(), streamdemo.Files()
	files["plain.safetensors"] = strings.Replace(files[streamdemo.ModelFile], `"config"`, `"unread"`, 1)
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(folder, name), []byte(content), 0o600); err != nil {
			t.Fatal(err)
		}
	}
	record, err := catalog.Describe(filepath.Join(folder, streamdemo.ModelFile))
	if err != nil {
		t.Fatal(err)
	}
	co := startCoordinator(t, testConfig(t.TempDir()))
	if _, err := store.Put(t.Context(), storeOf(t, co), store.ModelKey(record.Id), &pb.ModelRecord{Id: record.Id, Name: record.Name, FileBytes: record.FileBytes}); err != nil {
		t.Fatal(err)
	}
	conn, cfg := operator(t, co), testConfig(t.TempDir())
	cfg.Models.Dirs = []string{folder}
	startAgentWith(t, "a", token(t, conn), cfg)
	control := pb.NewControlClient(conn)
	deploy := func(model string, isCausal bool) string {
		t.Helper()
		spec := &pb.DeploymentSpec{Name: "demo", Model: model, Causal: isCausal, Workload: &pb.Workload{Dims: map[string]int64{"width": 64, "height": 64, "window": 2}}}
		if _, err := control.Deploy(t.Context(), &pb.DeployRequest{Spec: spec}); err != nil {
			t.Fatal(err)
		}
		return await(t, conn, model, ready).Plan.Graph
	}
	if marked, plain := deploy(streamdemo.ModelFile, false), deploy("plain", true); marked != plain {
		t.Errorf("the graphs are %s and %s", marked, plain)
	}

	forecast := func(model string) (*pb.PlanResponse, error) {
		return control.Plan(t.Context(), &pb.PlanRequest{Spec: &pb.DeploymentSpec{Model: model}, Stream: &pb.StreamPlanOptions{}})
	}
	res, err := forecast(streamdemo.ModelFile)
	var r streamplan.Report
	if json.Unmarshal(res.GetStream(), &r) != nil || r.Decoder != streamdemo.DecoderFile || !strings.HasPrefix(r.Workload, "64x64,") || r.Ordinary.FPS <= 0 {
		t.Errorf("the demo's forecast: %v, %v", res, err)
	}
	if _, err := forecast("plain"); err == nil || !strings.Contains(err.Error(), "is not causal") {
		t.Errorf("a plain model's forecast: %v", err)
	}
}
