// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

const (
	manyLoRAs = 3000
	loraNode  = "den"
)

// MeasureManyLoRAs times a node from its start to the answer of its first forward with a LoRA. The coordinator
// runs already. One node has 3,000 LoRA files, the other only the one that is used.
func MeasureManyLoRAs(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	root, err := os.MkdirTemp(o.Dir, "many-loras-")
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(root)) }()
	demo, err := filepath.Abs("demo")
	if err != nil {
		return err
	}
	const last = manyLoRAs - 1
	base := cluster.Config{Binary: o.Binary, Dir: root, Calibrated: filepath.Join(root, "calibrated")}
	one, many := base, base
	oneDir, manyDir := filepath.Join(root, "one"), filepath.Join(root, "many")
	one.Models, many.Models = demo+","+oneDir, demo+","+manyDir
	if err := errors.Join(writeLoRAs(oneDir, last), writeLoRAs(manyDir, 0), cluster.Calibrate(ctx, o.Binary, base.Calibrated)); err != nil {
		return err
	}
	show := func(name string, one, many []time.Duration) {
		r.Figure(name, harness.MedianRatio(one, many), harness.Target{Want: 2, IsMax: true}, "%s against %s with one file", harness.Seconds(harness.Median(many)), harness.Seconds(harness.Median(one)))
	}
	times, err := harness.Alternate(ctx, o.Rounds, firstStart(one, last), firstStart(many, last), firstStart(many, manyLoRAs/2))
	if err != nil {
		return err
	}
	show("first start, the last file", times[0], times[1])
	show("first start, a file in the middle", times[0], times[2])

	var sides []harness.Side
	for _, of := range []struct {
		cfg   cluster.Config
		loras int
	}{{one, 1}, {many, manyLoRAs}} {
		c, startErr := cluster.Start(ctx, of.cfg, cluster.Member{Name: loraNode, Threads: 1})
		if startErr != nil {
			return startErr
		}
		// Stop reports a process that has ended as a failure, so the node is started once more.
		defer func() { err = errors.Join(err, c.Restart(ctx, loraNode), c.Stop()) }()
		if err := errors.Join(awaitListed(ctx, c, of.loras+1), c.Process(loraNode).Stop()); err != nil {
			return err
		}
		sides = append(sides, laterStart(c, last))
	}
	if times, err = harness.Alternate(ctx, o.Rounds, sides...); err != nil {
		return err
	}
	show("later start, the last file", times[0], times[1])
	return nil
}

func loraName(i int) string { return fmt.Sprintf("style-%04d.safetensors", i) }

// writeLoRAs writes the LoRAs with the numbers from first on. Each changes one layer of the demo model.
func writeLoRAs(root string, first int) error {
	const layer, rank, width = "diffusion_model.double_blocks.0.img_attn.proj.lora_", 4, 256
	for i := first; i < manyLoRAs; i++ {
		dir := filepath.Join(root, fmt.Sprintf("%02d", i/50))
		if err := os.MkdirAll(dir, 0o755); err != nil {
			return err
		}
		values := make([]float32, rank*width)
		values[0] = float32(i+1) / manyLoRAs
		err := safetensors.WriteFile(filepath.Join(dir, loraName(i)), []safetensors.Data{
			safetensors.FromFloat32s(layer+"down.weight", tensor.Shape{rank, width}, values),
			safetensors.FromFloat32s(layer+"up.weight", tensor.Shape{width, rank}, values),
		}, nil)
		if err != nil {
			return err
		}
	}
	return nil
}

// firstStart times a node that joins a new cluster.
func firstStart(cfg cluster.Config, lora int) harness.Side {
	return func(ctx context.Context) (time.Duration, error) {
		c, err := cluster.Start(ctx, cfg)
		if err != nil {
			return 0, err
		}
		began := time.Now()
		if err = c.Join(ctx, 1, cluster.Member{Name: loraNode, Threads: 1}); err == nil {
			err = forwardWithLoRA(ctx, c, lora)
		}
		return time.Since(began), errors.Join(err, c.Stop())
	}
}

// laterStart times a stopped node whose files the cluster knows, and stops it again.
func laterStart(c *cluster.Cluster, lora int) harness.Side {
	return func(ctx context.Context) (time.Duration, error) {
		began := time.Now()
		if err := c.Restart(ctx, loraNode); err != nil {
			return 0, err
		}
		if err := forwardWithLoRA(ctx, c, lora); err != nil {
			return 0, err
		}
		took := time.Since(began)
		_, err := c.Command(ctx, "undeploy", "demo")
		return took, errors.Join(err, c.Process(loraNode).Stop())
	}
}

// forwardWithLoRA deploys the demo model with a LoRA and computes one step.
func forwardWithLoRA(ctx context.Context, c *cluster.Cluster, lora int) error {
	if _, err := c.Command(ctx, "deploy", "demo", "--wait", "--model", "demo", "--lora", loraName(lora), "--workload", "32x32,tokens=5"); err != nil {
		return err
	}
	_, err := c.Command(ctx, "run", "demo", "--prompt", "large red circle on blue", "--steps", "1", "-o", "json")
	return err
}

// awaitListed waits until the cluster lists so many models and LoRAs.
func awaitListed(ctx context.Context, c *cluster.Cluster, count int) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	for {
		var models []struct{}
		if err := c.Query(ctx, &models, "models"); err != nil || len(models) >= count {
			return err
		}
		if !backoff.Sleep(ctx, 2*time.Second) {
			return fmt.Errorf("%d of %d files are listed: %w", len(models), count, ctx.Err())
		}
	}
}
