// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package memory

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// The simulated GPU holds one of the two models. Its rate makes a transfer take about 1.4 s, as
// 17 GB do over PCIe 3.0 x16.
const (
	switchDevice = "sim:0 memory=190MB h2d=100MB/s"
	switchRate   = 100e6 // bytes per second
)

// MeasureSwitching measures how long a client waits for a model that was evicted to RAM.
func MeasureSwitching(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models := filepath.Join(o.Dir, "switch-models")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	path := filepath.Join(models, "model.safetensors")
	model := synthetic.Flux(512, 4, 4, 8).Build(arch.Options{})
	if err := weights.Write(path, weights.Entries(model, func(string) tensor.DType { return tensor.BF16 })); err != nil {
		return err
	}
	file, err := os.Stat(path)
	if err != nil {
		return err
	}
	c, err := harness.StartCluster(ctx, o, models, 0, cluster.Member{Name: "a", Threads: 1, Args: []string{"--device", switchDevice, "--device", "cpu off"}})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	w, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer w.Close()
	names := []string{"first", "second"}
	for _, name := range names {
		spec := `{"model":"model.safetensors","dtype":"bf16","workload":{"width":32,"height":32,"text_tokens":2,"batch":1}}`
		if _, err := w.Call(ctx, "PUT", "/v1/deployments/"+name, []byte(spec)); err != nil {
			return err
		}
		if _, err := useModel(ctx, w, name, ""); err != nil {
			return err
		}
	}
	var times []time.Duration
	for round := range o.Rounds {
		took, err := useModel(ctx, w, names[round%2], "ram")
		if err != nil {
			return err
		}
		times = append(times, took)
	}
	transfer := time.Duration(float64(file.Size()) / switchRate * float64(time.Second))
	r.Note("one agent with %s; two deployments of %v take turns", switchDevice, tensor.Bytes(file.Size()))
	r.Figure("switch back from RAM / bytes ÷ rate", harness.Median(times).Seconds()/transfer.Seconds(), harness.Target{Want: 1.2, IsMax: true}, "%s / %s", harness.Seconds(harness.Median(times)), harness.Seconds(transfer))
	return nil
}

// useModel makes a run of one forward, and returns how long the deployment took to be ready.
// from is the location where it has to be before; empty: any.
func useModel(ctx context.Context, w *cluster.Web, name, from string) (time.Duration, error) {
	var d struct{ State, Location, Message string }
	get := func(query string) error {
		out, err := w.Call(ctx, "GET", "/v1/deployments/"+name+query, nil)
		if err != nil {
			return err
		}
		return json.Unmarshal(out, &d)
	}
	if err := get(""); err != nil {
		return 0, err
	}
	if from != "" && d.Location != from {
		return 0, fmt.Errorf("deployment %s is in location %s, not %s: %s", name, d.Location, from, d.Message)
	}
	began := time.Now()
	if err := get("?wait=60s"); err != nil {
		return 0, err
	}
	took := time.Since(began)
	if d.State != "ready" {
		return 0, fmt.Errorf("deployment %s is %s: %s", name, d.State, d.Message)
	}
	a := forwards.NewFluxRequest(name, synthetic.Flux(512, 4, 4, 8), 32, 2, tensor.BF16)
	digest, err := a.Prepare(ctx, w)
	if err != nil {
		return 0, err
	}
	if _, _, err := a.Forward(ctx, w, digest, "switch", 0, 0); err != nil {
		return 0, err
	}
	_, err = w.Call(ctx, "DELETE", "/v1/runs/switch", nil)
	return took, err
}
