// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recovery

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/cluster"
	"github.com/distorch/distorch/test/support/weights"
)

// Neither simulated GPU holds the model, and their buses are so slow that the plan fills both.
const (
	survivorGPU    = "sim:0 memory=65MB h2d=150MB/s threads=1"
	victimGPU      = "sim:0 memory=85MB h2d=150MB/s threads=1"
	failoverName   = "failover" // of the model, the deployment and the run
	failoverDouble = 3
	failoverSingle = 6
	failoverPixels = 64
	failoverText   = 4
	// returnAllowance is the time that the return to the former plan may take beyond loading.
	returnAllowance = 10 * time.Second
)

// failoverBench is a deployment on the full GPUs of the nodes "survivor" and "victim".
type failoverBench struct {
	c       *cluster.Cluster
	w       *cluster.Web
	weights []safetensors.Entry
	ask     forwards.Request
	digest  string // of the conditioning
}

// failoverRound has the measurements of one loss and return of the victim.
type failoverRound struct {
	failover  time.Duration // from the kill to the answer of the interrupted step
	detection time.Duration // from the kill to the new plan
	step      time.Duration // on the survivor alone
	moved     tensor.Bytes
	back      time.Duration // from the start of the victim's process until the former plan is ready
	load      time.Duration // of the former plan, on its slowest node
}

// MeasureFailover measures a failover onto a full GPU, and the return to the former plan.
func MeasureFailover(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models := filepath.Join(o.Dir, "failover-models")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	f := synthetic.Flux(512, 4, failoverDouble, failoverSingle)
	b := &failoverBench{
		weights: weights.Entries(f.Build(arch.Options{}), func(string) tensor.DType { return tensor.BF16 }),
		ask:     forwards.NewFluxRequest(failoverName, f, failoverPixels, failoverText, tensor.F32),
	}
	if err := weights.Write(filepath.Join(models, failoverName+".safetensors"), b.weights); err != nil {
		return err
	}
	member := func(name, gpu string) cluster.Member {
		return cluster.Member{Name: name, Threads: 1, Memory: 1e9, Args: []string{"--device", gpu, "--device", "cpu off"}}
	}
	if b.c, err = harness.StartCluster(ctx, o, models, 0, member("survivor", survivorGPU), member("victim", victimGPU)); err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.c.Stop()) }()
	if b.w, err = b.c.Web(ctx); err != nil {
		return err
	}
	defer b.w.Close()
	return b.measure(ctx, o.Rounds, r)
}

func (b *failoverBench) measure(ctx context.Context, rounds int, r *harness.Report) error {
	// The rate is that of the survivor when it loads the whole model into an empty GPU and RAM.
	alone, err := b.deploy(ctx, "--exclude", "victim")
	if err != nil {
		return err
	}
	_, loading, err := b.planTimes(ctx, alone.Epoch)
	if err != nil {
		return err
	}
	size := b.movedBytes(&cluster.Deployment{}, alone)
	rate := float64(size) / loading.Seconds()
	both, err := b.deploy(ctx)
	if err != nil {
		return err
	}
	if len(both.Participants()) != 2 {
		return fmt.Errorf("the plan is %s, but it must use both nodes", both.Layout())
	}
	r.Note("%v on two simulated GPUs: %s; the survivor alone loads at %.0f MB/s", size, both.Layout(), rate/1e6)
	var took, bound, detection, transfer, step, back, backBound, load []time.Duration
	var m failoverRound
	for i := range rounds {
		if m, err = b.round(ctx, i > 0 && i%2 == 0); err != nil {
			return fmt.Errorf("round %d: %w", i+1, err)
		}
		moving := time.Duration(float64(m.moved) / rate * float64(time.Second))
		took, bound = append(took, m.failover), append(bound, m.detection+moving+m.step)
		detection, transfer, step = append(detection, m.detection), append(transfer, moving), append(step, m.step)
		back, backBound, load = append(back, m.back), append(backBound, returnAllowance+m.load), append(load, m.load)
	}
	r.Ratio("failover ÷ (detection + moving + one step)", harness.MedianRatio(bound, took), "%s; detection %s, moving %v %s, step %s; bit-identical output",
		harness.Seconds(harness.Median(took)), harness.Seconds(harness.Median(detection)), m.moved, harness.Seconds(harness.Median(transfer)), harness.Seconds(harness.Median(step)))
	r.Ratio("former plan back ÷ (10 s + its load time)", harness.MedianRatio(backBound, back), "%s from the start of the node's process; load %s",
		harness.Seconds(harness.Median(back)), harness.Seconds(harness.Median(load)))
	return nil
}

// deploy deploys the model as an operator, and returns it when it is ready.
func (b *failoverBench) deploy(ctx context.Context, flags ...string) (*cluster.Deployment, error) {
	workload := fmt.Sprintf("%dx%[1]d,tokens=%d", failoverPixels, failoverText)
	if _, err := b.c.Command(ctx, append([]string{"deploy", failoverName, "--wait", "--model", failoverName, "--workload", workload, "--split", "layers"}, flags...)...); err != nil {
		return nil, err
	}
	return ready(ctx, b.w, failoverName, 2)
}

// round kills the victim in the middle of a step and starts it again. With reset it first
// restarts the coordinator, which would treat a third outage in a row as flapping.
func (b *failoverBench) round(ctx context.Context, reset bool) (m failoverRound, err error) {
	if reset {
		if err := errors.Join(b.c.Process(cluster.Coordinator).Stop(), b.c.Restart(ctx, cluster.Coordinator)); err != nil {
			return m, err
		}
	}
	former, err := ready(ctx, b.w, failoverName, 2)
	if err != nil {
		return m, err
	}
	if b.digest, err = b.ask.Prepare(ctx, b.w); err != nil {
		return m, err
	}
	if m, err = b.kill(ctx, former); err != nil {
		return m, err
	}
	if _, err := b.w.Call(ctx, "DELETE", "/v1/runs/"+failoverName, nil); err != nil {
		return m, err
	}
	began := time.Now()
	if err := b.c.Restart(ctx, "victim"); err != nil {
		return m, err
	}
	for time.Since(began) < backWithin {
		d, err := ready(ctx, b.w, failoverName, 2)
		if err != nil {
			return m, err
		}
		if m.back = time.Since(began); d.Layout() == former.Layout() {
			_, m.load, err = b.planTimes(ctx, d.Epoch)
			return m, err
		}
		backoff.Sleep(ctx, 20*time.Millisecond)
	}
	return m, fmt.Errorf("the former plan %s is not back after %v", former.Layout(), backWithin)
}

// kill measures the step during which the victim is killed.
func (b *failoverBench) kill(ctx context.Context, former *cluster.Deployment) (m failoverRound, err error) {
	var want []byte
	var step time.Duration
	for i := range 2 { // the first forward begins the run
		if want, step, _, err = b.ask.Answer(ctx, b.w, b.digest, failoverName, i, 0); err != nil {
			return m, err
		}
	}
	var killed time.Time
	done := make(chan error, 1)
	time.AfterFunc(step/4, func() {
		killed = time.Now()
		done <- b.c.Process("victim").Kill()
	})
	got, _, _, err := b.ask.Answer(ctx, b.w, b.digest, failoverName, 2, 0)
	answered := time.Now()
	if err = errors.Join(err, <-done); err != nil {
		return m, err
	}
	after, err := b.w.Deployment(ctx, failoverName)
	if err == nil && after.Epoch == former.Epoch { // the step was faster than the kill, so the next one fails over
		got, _, _, err = b.ask.Answer(ctx, b.w, b.digest, failoverName, 3, 0)
		answered = time.Now()
	}
	if err != nil {
		return m, err
	}
	if after, err = b.w.Deployment(ctx, failoverName); err != nil {
		return m, err
	}
	if !bytes.Equal(got, want) || after.Epoch != former.Epoch+1 {
		return m, fmt.Errorf("the failover took %d plans, output bit-identical: %v; want 1 plan and the same output", after.Epoch-former.Epoch, bytes.Equal(got, want))
	}
	if m.step, _, err = b.ask.Forward(ctx, b.w, b.digest, failoverName, 4, 0); err != nil {
		return m, err
	}
	planned, _, err := b.planTimes(ctx, after.Epoch)
	m.failover, m.detection, m.moved = answered.Sub(killed), planned.Sub(killed), b.movedBytes(former, after)
	return m, err
}

// planTimes returns when the plan of an epoch was written, and how long its slowest node loaded.
func (b *failoverBench) planTimes(ctx context.Context, epoch int) (written time.Time, load time.Duration, err error) {
	events, err := b.c.Events(ctx)
	if err != nil {
		return written, 0, err
	}
	for _, e := range events {
		switch {
		case e.Epoch == epoch && e.Kind == "plan_changed":
			written = e.Time
		case e.Epoch == epoch && e.Kind == "weights_loaded":
			load = max(load, time.Duration(e.Seconds*float64(time.Second)))
		}
	}
	if written.IsZero() || load == 0 {
		return written, 0, fmt.Errorf("distorch events lacks the plan or the load of epoch %d", epoch)
	}
	return written, load, nil
}

// movedBytes returns the size of the weights that are on another node or in another tier after
// the change of plan.
func (b *failoverBench) movedBytes(before, after *cluster.Deployment) (moved tensor.Bytes) {
	for _, e := range b.weights {
		if n, err := e.Shape.Bytes(e.DType); err == nil && locationOf(before, e.Name) != locationOf(after, e.Name) {
			moved += n
		}
	}
	return moved
}

// locationOf returns the node and the tier of a FLUX weight, or "" without a plan.
func locationOf(d *cluster.Deployment, weight string) string {
	var block int
	if _, err := fmt.Sscanf(weight, "single_blocks.%d.", &block); err == nil {
		block += failoverDouble
	} else if _, err := fmt.Sscanf(weight, "double_blocks.%d.", &block); err != nil && len(d.Plan) > 0 {
		if strings.HasPrefix(weight, "final_layer.") {
			return d.Plan[len(d.Plan)-1].Node
		}
		return d.Plan[0].Node
	}
	end := 0
	for _, s := range d.Plan {
		if end += s.Blocks; block >= end {
			continue
		}
		for _, t := range s.Tiers {
			if t.Tier != "device" && block >= t.First && block < t.First+t.Blocks {
				return s.Node + " " + t.Tier
			}
		}
		return s.Node
	}
	return ""
}
