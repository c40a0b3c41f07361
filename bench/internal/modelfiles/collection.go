// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"net/url"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// MeasureCollection measures a coordinator and a node with a growing folder of LoRAs.
func MeasureCollection(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	root, err := os.MkdirTemp(o.Dir, "collection-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(root)) }()
	demo, err := filepath.Abs("demo")
	if err != nil {
		return err
	}
	models := filepath.Join(root, "models")
	// Fixed rates keep the calibration out of the start's CPU time. No figure depends on a plan.
	cfg := cluster.Config{Binary: o.Binary, Dir: root, Models: demo + "," + models, Env: []string{cluster.FixedRates}}
	written := 0
	for _, files := range []int{1, 1000, 100_000} {
		if err := writeCollection(filepath.Join(models, "loras"), written, files); err != nil {
			return err
		}
		written = files
		c, err := cluster.Start(ctx, cfg, cluster.Member{Name: loraNode, Threads: 1})
		if err != nil {
			return err
		}
		if err := errors.Join(measureCollection(ctx, c, files, r), c.Stop()); err != nil {
			return err
		}
	}
	return nil
}

func collectionName(i int) string { return fmt.Sprintf("%03d/style-%06d.safetensors", i/100, i) }

// writeCollection writes different LoRAs with the numbers from first to end-1, 100 in each folder.
func writeCollection(root string, first, end int) error {
	const layer = "diffusion_model.single_blocks.0.linear2.lora_"
	template := filepath.Join(root, "template")
	err := errors.Join(os.MkdirAll(root, 0o755), safetensors.WriteFile(template, []safetensors.Data{
		safetensors.FromFloat32s(layer+"down.weight", tensor.Shape{1, 4}, make([]float32, 4)),
		safetensors.FromFloat32s(layer+"up.weight", tensor.Shape{4, 1}, make([]float32, 4)),
	}, nil))
	if err != nil {
		return err
	}
	raw, err := os.ReadFile(template)
	for i := first; i < end && err == nil; i++ {
		path := filepath.Join(root, collectionName(i))
		binary.LittleEndian.PutUint32(raw[len(raw)-4:], uint32(i))
		err = errors.Join(os.MkdirAll(filepath.Dir(path), 0o755), os.WriteFile(path, raw, 0o600))
	}
	return err
}

// measureCollection prints the figures of a cluster that has just started.
func measureCollection(ctx context.Context, c *cluster.Cluster, files int, r *harness.Report) error {
	const settle, idle, checks, requests = 15 * time.Second, 30 * time.Second, 500, 20
	web, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer web.Close()
	sleep := func(d time.Duration) error {
		backoff.Sleep(ctx, d)
		return ctx.Err()
	}
	check := func(name, folder string) error {
		_, err := web.Call(ctx, "POST", "/v1/models/"+url.PathEscape(name)+"/check?folder="+folder, []byte("{}"))
		return err
	}
	var before [2]time.Duration
	for _, phase := range []struct {
		name  string
		count int
		step  func(i int) error
	}{
		{"start and first 15 s", 1, func(int) error { return sleep(settle) }},
		{"an idle second", int(idle.Seconds()), func(int) error { return sleep(time.Second) }},
		{"a loader's check", checks, func(int) error { return check("demo.safetensors", "diffusion_models") }},
		{"first use of a LoRA", min(requests, files-1), func(i int) error { return check(collectionName(files-1-i), "loras") }},
	} {
		if phase.count == 0 {
			continue
		}
		for i := range phase.count {
			if err := phase.step(i); err != nil {
				return err
			}
		}
		var ms [2]float64
		for i, name := range []string{loraNode, cluster.Coordinator} {
			now, err := c.Process(name).CPUTime()
			if err != nil {
				return err
			}
			ms[i], before[i] = (now-before[i]).Seconds()*1000/float64(phase.count), now
		}
		r.Row(fmt.Sprintf("%d files: %s, CPU", files, phase.name), fmt.Sprintf("%.1f ms", ms[0]+ms[1]), "", "agent %.1f ms, coordinator %.1f ms", ms[0], ms[1])
	}
	list, listErr := web.Call(ctx, "GET", "/v1/files", nil)
	peak, err := c.Process(loraNode).PeakMemory()
	if err = errors.Join(err, listErr); err == nil {
		r.Row(fmt.Sprintf("%d files: the agent's peak memory", files), peak.String(), "", "the list of files has %v", tensor.Bytes(len(list)))
	}
	return err
}
