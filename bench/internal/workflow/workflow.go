// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package workflow measures a workflow whose models run on two different simulated GPUs.
//
// Only the command bench imports it.
package workflow

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"time"

	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/pytorch"
	"github.com/distorch/distorch/internal/planner/workflow"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/blocktable"
	clusterfile "github.com/distorch/distorch/placement/cluster"
)

// The stand-ins are a scale model of workflowPCs with workflowModel. Bytes are divided by sizeScale, FLOPs by
// workScale, and times by timeScale. A larger workScale would make the agents' calibration slow.
const (
	sizeScale = 64
	workScale = 256
	timeScale = 2

	workflowModel = "qwen-image-2.1"
	workflowPCs   = `version: 1
nodes:
  - {name: fast, nic: 1gbps, ram: 64GB, disk: nvme, devices: [{device: rtx4090}]}
  - {name: weak, nic: 1gbps, ram: 32GB, disk: nvme, devices: [{device: rtx3060}]}
`
	workflowLink    = 1e9 // bits per second
	workflowPrompts = 8
)

// workflowSteps returns the steps of the model and of its distilled variant.
func workflowSteps() []int { return []int{25, 8} }

// Measure times a queue of prompts from two clients on a fast and a weak GPU, and on the fast one alone.
func Measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	pcs, err := clusterfile.Parse("workflow", []byte(workflowPCs))
	if err != nil {
		return err
	}
	tables, err := workflowTables()
	if err != nil {
		return err
	}
	models := filepath.Join(o.Dir, "workflow-models")
	defer os.RemoveAll(models)
	parts, err := writeParts(models, tables, pcs.Nodes[0].Devices[0])
	if err != nil {
		return err
	}
	var members []cluster.Member
	for i, gpu := range []string{"rtx4090", "rtx3060"} {
		m, err := standIn(ctx, o, pcs.Nodes[i], gpu, tables[1])
		if err != nil {
			return err
		}
		members = append(members, m)
	}
	c, err := harness.StartCluster(ctx, o, models, workflowLink*timeScale/sizeScale, members...)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	r.Note("stand-ins for an RTX 4090 and an RTX 3060 on 1 Gbit/s with %s in bf16, at 1/%d of the bytes and 1/%d of the time", workflowModel, sizeScale, timeScale)
	alone, err := timeQueues(ctx, c, r, parts, "alone", []string{"weak"})
	if err != nil {
		return err
	}
	both, err := timeQueues(ctx, c, r, parts, "both", nil)
	if err != nil {
		return err
	}
	for i, steps := range workflowSteps() {
		if err := reportGain(ctx, o, r, steps, alone[i], both[i]); err != nil {
			return err
		}
	}
	return nil
}

// workflowTables returns the published block tables in the order of workflow.Roles.
func workflowTables() ([]placement.Model, error) {
	known, err := blocktable.Lookup(workflowModel)
	if err != nil {
		return nil, err
	}
	diffusion, err := known.Model(blocktable.Workload{})
	d := known.Default
	words := map[string]int64{"width": int64(d.Width), "height": int64(d.Height), "text_tokens": int64(d.Text)}
	encoder, vae, _ := workflow.Tables(workflow.Request{Model: workflowModel, Words: words})
	return []placement.Model{encoder, diffusion, vae}, err
}

// flopRate returns a GPU's FLOP/s over a whole forward of a model.
func flopRate(d placement.Device, m placement.Model) float64 {
	var flops float64
	for _, r := range m.Runs {
		flops += float64(r.Count) * (r.Block.Linear + r.Block.Attention)
	}
	seconds, _ := d.ComputeSeconds(m) // the catalogue has every dtype
	return flops / seconds
}

// standIn creates a GPU stand-in with the scaled limits of a PC, and returns its agent. It computes nothing. Its memory
// has an unscaled reserve on top, because an agent does not open a GPU with less than 512 MiB.
func standIn(ctx context.Context, o *harness.Options, pc placement.Node, gpu string, diffusion placement.Model) (cluster.Member, error) {
	const mega, reserveMiB = 1e6, 1024
	d := pc.Devices[0]
	limit := func(name string, rate float64) string {
		return fmt.Sprintf("%s=%.0f", name, rate*timeScale/sizeScale/mega)
	}
	env, err := pytorch.CreateStandIn(ctx, o, filepath.Join(o.Dir, "pc-"+pc.Label()), gpu, "compute=0", "context_mib=0",
		fmt.Sprintf("memory_mib=%d", (d.Allocatable-d.Reserve)/sizeScale>>20+reserveMiB),
		limit("mflops", flopRate(d, diffusion)*sizeScale/workScale), limit("memory_mbps", d.Memory), limit("copy_mbps", d.HostToDevice))
	return cluster.Member{
		Name: pc.Label(), Threads: 1, Args: []string{"--device", fmt.Sprintf("cuda:0 reserve=%dMiB", reserveMiB), "--device", "cpu off", "--memory", strconv.Itoa(int(pc.RAM/sizeScale + agentOverhead))},
		Env: env,
	}, err
}

// agentOverhead is the part of --memory that an agent keeps for its process.
const agentOverhead = 96e6

// timeQueues returns the time of the queue for each of workflowSteps, without the excluded nodes. Short images come
// first, after which the parts are loaded in their final places.
func timeQueues(ctx context.Context, c *cluster.Cluster, r *harness.Report, parts []part, name string, excludes []string) (times []time.Duration, err error) {
	var clients [2]*promptClient
	for i := range clients {
		w, err := c.WebAs(ctx, fmt.Sprintf("%s-%d", name, i))
		if err != nil {
			return nil, err
		}
		defer w.Close()
		if clients[i], err = newPromptClient(ctx, w, parts, name, excludes); err != nil {
			return nil, err
		}
	}
	for prompt := range 3 {
		if err := clients[0].makeImage(ctx, prompt, 1); err != nil {
			return nil, err
		}
	}
	for _, steps := range workflowSteps() {
		took, err := timeQueue(ctx, clients[:], steps)
		if err != nil {
			return nil, err
		}
		times = append(times, took)
	}
	places, err := clients[0].places(ctx)
	r.Note("%s: %s", name, places)
	_, freeErr := clients[0].web.Call(ctx, "POST", "/v1/free", []byte(`{"free_memory":true}`))
	return times, errors.Join(err, freeErr)
}

// timeQueue gives each prompt to the next idle client.
func timeQueue(ctx context.Context, clients []*promptClient, steps int) (time.Duration, error) {
	prompts := make(chan int, workflowPrompts)
	for i := range workflowPrompts {
		prompts <- steps*workflowPrompts + i
	}
	close(prompts)
	results, began := make(chan error), time.Now()
	for _, c := range clients {
		go func() {
			var err error
			for prompt := range prompts {
				if err = c.makeImage(ctx, prompt, steps); err != nil {
					break
				}
			}
			results <- err
		}()
	}
	var errs []error
	for range clients {
		errs = append(errs, <-results)
	}
	return time.Since(began), errors.Join(errs...)
}

// reportGain prints a measured gain beside the forecast of `distorch plan` for the real PCs and the real model.
func reportGain(ctx context.Context, o *harness.Options, r *harness.Report, steps int, alone, both time.Duration) error {
	file := filepath.Join(o.Dir, "workflow.yaml")
	if err := os.WriteFile(file, []byte(workflowPCs), 0o600); err != nil {
		return err
	}
	out, err := exec.CommandContext(ctx, o.Binary, "plan", "--model", workflowModel, "--cluster", file, "--steps", strconv.Itoa(steps), "-o", "json").Output()
	if err != nil {
		return fmt.Errorf("distorch plan: %w", err)
	}
	var plan struct {
		Verdict struct{ Workflow workflow.Report }
	}
	if err := json.Unmarshal(out, &plan); err != nil {
		return fmt.Errorf("read the output of distorch plan: %w", err)
	}
	const scale = float64(workflowPrompts) / timeScale
	w := plan.Verdict.Workflow
	gain, forecast := alone.Seconds()/both.Seconds(), w.Baseline.QueueImageSeconds/w.QueueImageSeconds
	r.Figure(fmt.Sprintf("%d steps: fast GPU alone / both", steps), gain, harness.Target{Want: 1.3}, "%s / %s for %d prompts", harness.Seconds(alone), harness.Seconds(both), workflowPrompts)
	r.Figure(fmt.Sprintf("%d steps: error of the forecast gain", steps), math.Abs(gain/forecast-1), harness.Target{Want: 0.15, IsMax: true},
		"forecast %.3f = %.4g s / %.4g s", forecast, scale*w.Baseline.QueueImageSeconds, scale*w.QueueImageSeconds)
	if gain < 1 {
		r.Note("the weak GPU is a loss at %d steps (missed)", steps)
	}
	return nil
}
