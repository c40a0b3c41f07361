// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serving

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"time"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

const (
	fixedCostPixels = 64 // 16 image tokens
	fixedCostText   = 5  // tokens
	fixedCostSteps  = 20 // of one round
	fixedCostLimit  = 5  // milliseconds

	shortStepPixels = 384 // at which the demo model's step takes tens of milliseconds
	shortSteps      = 3   // of one round
)

// fixedCostModel has the demo model's blocks and heads, and so its exchanges, but almost no arithmetic.
func fixedCostModel() flux.Model {
	return flux.Model{Channels: 4, Hidden: 64, Heads: 2, MLP: 64, Context: 64, Vector: 64, Double: 2, Single: 4, Axes: []int64{8, 12, 12}, Guidance: true}
}

// MeasureFixedCost measures the part of a step that does not shrink with the work. It is the whole
// time that an HTTPS client waits for a step with almost no work. Nothing is subtracted.
func MeasureFixedCost(ctx context.Context, o *harness.Options, r *harness.Report) error {
	models := filepath.Join(o.Dir, "fixed-cost-models")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	entries := weights.Entries(fixedCostModel().Build(arch.Options{}), func(string) tensor.DType { return tensor.BF16 })
	if err := weights.WriteWithMetadata(filepath.Join(models, "fixed.safetensors"), entries, map[string]string{"axes_dim": "8,12,12"}); err != nil {
		return err
	}
	demo, err := os.ReadFile(filepath.Join("demo", "demo.safetensors"))
	if err == nil {
		err = os.WriteFile(filepath.Join(models, "demo.safetensors"), demo, 0o600)
	}
	if err != nil {
		return fmt.Errorf("copy the demo model; run this in the repository's root: %w", err)
	}
	gpu := []string{"--device", "cpu off", "--device", "sim:0 memory=192MiB h2d=400MB/s threads=1"}
	measure := func(devices string, flags ...string) error {
		if !o.Parts.MatchString(devices) {
			return nil
		}
		return withTwoAgents(ctx, o, models, flags, func(b stepBench) error {
			return errors.Join(b.measureFixedCost(ctx, r, devices), b.measureShortStep(ctx, r, devices))
		})
	}
	return errors.Join(measure("CPUs"), measure("simulated GPUs", gpu...))
}

// stepBench is a cluster with the agents a and b, and its client.
type stepBench struct {
	*cluster.Cluster
	web    *cluster.Web
	rounds int
}

// withTwoAgents calls measure with a cluster whose agents have the given flags.
func withTwoAgents(ctx context.Context, o *harness.Options, models string, flags []string, measure func(stepBench) error) (err error) {
	c, err := harness.StartCluster(ctx, o, models, 0, cluster.Member{Name: "a", Threads: 1, Args: flags}, cluster.Member{Name: "b", Threads: 1, Args: flags})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	w, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer w.Close()
	return measure(stepBench{c, w, o.Rounds})
}

// measureFixedCost reports a step with one member and with two.
func (b stepBench) measureFixedCost(ctx context.Context, r *harness.Report, devices string) error {
	one, err := b.deploySteps(ctx, "fixed", fixedCostModel(), fixedCostPixels, 1)
	if err != nil {
		return err
	}
	two, err := b.deploySteps(ctx, "fixed", fixedCostModel(), fixedCostPixels, 2)
	if err != nil {
		return err
	}
	times, err := harness.Alternate(ctx, b.rounds, one.runRound, two.runRound)
	if err != nil {
		return err
	}
	if !bytes.Equal(one.output, two.output) {
		return errors.New("the output of two members differs from that of one")
	}
	for i, members := range []string{"one member", "two members"} {
		r.Figure(fmt.Sprintf("fixed cost of a step in ms, %s, %s", members, devices), float64(harness.Median(times[i]))/float64(time.Millisecond), harness.Target{Want: fixedCostLimit, IsMax: true},
			"a whole step over HTTPS on loopback; 2+4 blocks of width 64, 21 tokens; bit-identical output")
	}
	return nil
}

// measureShortStep compares a short step of the demo model on two members with its forecast. It
// then pins the agents and measures again, because the forecast assumes a core for each member.
func (b stepBench) measureShortStep(ctx context.Context, r *harness.Report, devices string) error {
	inputs := flux.Model{Channels: 16, Context: 64, Vector: 64}
	one, err := b.deploySteps(ctx, "demo", inputs, shortStepPixels, 1)
	if err != nil {
		return err
	}
	two, err := b.deploySteps(ctx, "demo", inputs, shortStepPixels, 2)
	if err != nil {
		return err
	}
	measure := func(name, cores string) error {
		times, err := harness.Alternate(ctx, b.rounds, one.runRound, two.runRound)
		if err != nil {
			return err
		}
		alone, took := harness.Median(times[0]), harness.Median(times[1])
		r.Row(name+", "+devices, fmt.Sprintf("%.2f", took.Seconds()/two.forecast), "",
			"%s, forecast %.4g s, at %d²; one member %s, forecast %.4g s; %s", harness.Seconds(took), two.forecast, shortStepPixels, harness.Seconds(alone), one.forecast, cores)
		return nil
	}
	if err := measure("the demo model's step ÷ its forecast, two members", "the agents share all cores"); err != nil {
		return err
	}
	cores, err := cores.Pin(b.Cluster, "a", "b")
	if err != nil {
		return err
	}
	return measure("the same with pinned agents", cores)
}

// stepRunner runs the steps of one deployment.
type stepRunner struct {
	web           *cluster.Web
	ask           forwards.Request
	conditioning  string // digest
	members, step int
	steps         int // of one round

	output   []byte  // of the last step
	forecast float64 // seconds of a step
}

// deploySteps deploys a model on one or two members.
func (b stepBench) deploySteps(ctx context.Context, file string, model flux.Model, pixels int64, members int) (_ *stepRunner, err error) {
	name, workload := fmt.Sprint(file, "-", members), fmt.Sprintf("%dx%[1]d,tokens=%d", pixels, fixedCostText)
	split := []string{"--split", "tokens"}
	if members == 1 {
		split = []string{"--split", "layers", "--exclude", "b"}
	}
	if _, err := b.Command(ctx, append([]string{"deploy", name, "--wait", "--model", file + ".safetensors", "--workload", workload}, split...)...); err != nil {
		return nil, err
	}
	s := &stepRunner{web: b.web, ask: forwards.NewFluxRequest(name, model, pixels, fixedCostText, tensor.F32), members: members, steps: fixedCostSteps}
	if pixels == shortStepPixels {
		s.steps = shortSteps
	}
	s.conditioning, err = s.ask.Prepare(ctx, b.web)
	return s, err
}

// runRound returns the median time of a round's steps.
func (s *stepRunner) runRound(ctx context.Context) (time.Duration, error) {
	var times []time.Duration
	for range s.steps {
		s.step++
		body, err := s.ask.Body(map[string]string{"run": s.ask.Deployment, "step": strconv.Itoa(s.step), "conditioning": s.conditioning})
		if err != nil {
			return 0, err
		}
		began := time.Now()
		answer, err := s.web.Call(ctx, "POST", "/v1/deployments/"+s.ask.Deployment+"/forward", body)
		times = append(times, time.Since(began))
		if err == nil {
			err = s.readAnswer(answer)
		}
		if err != nil {
			return 0, err
		}
	}
	return harness.Median(times), nil
}

// readAnswer keeps an answer's output and forecast. It returns an error if a member was left out.
func (s *stepRunner) readAnswer(answer []byte) error {
	f, err := safetensors.Parse(bytes.NewReader(answer))
	if err != nil {
		return err
	}
	var shares []json.RawMessage
	var forecast struct {
		Step float64 `json:"step_seconds"`
	}
	if err := errors.Join(json.Unmarshal([]byte(f.Metadata()["shares"]), &shares), json.Unmarshal([]byte(f.Metadata()["forecast"]), &forecast)); err != nil {
		return err
	}
	if len(shares) != s.members {
		return fmt.Errorf("%d of %d members have computed step %d of %s", len(shares), s.members, s.step, s.ask.Deployment)
	}
	s.forecast = forecast.Step
	s.output, _, err = f.Read("out")
	return err
}
