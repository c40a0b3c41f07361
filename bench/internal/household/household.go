// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package household measures what one ComfyUI gains from a second PC, with small models on CPUs.
//
// The command bench and the package evening import it.
package household

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/test/support/cluster"
)

const (
	householdScript = "comfyui/tests/bench_household.py"
	// householdLink is too slow for sequence parallelism of the benchmark's models, in bits per second.
	householdLink = 100e6
)

// Home is a ComfyUI and the cluster that it uses. The coordinator and the first agent are on
// ComfyUI's host.
type Home struct {
	Cluster *cluster.Cluster // nil for ComfyUI alone
	Agents  []string
	web     *cluster.Web
	Comfy   *comfyui.Server
	Writer  PromptWriter
}

// householdBench compares ComfyUI alone, with one agent and with two. Each has its own processes,
// which are idle while another is measured.
type householdBench struct {
	*harness.Options
	*harness.Report
	files           string // the parent of the folders models and input
	alone, one, two *Home
}

// householdPart is one comparison. prompts returns the prompts of a round, which must differ from
// those of other rounds, because ComfyUI caches results.
type householdPart struct {
	name     string
	compare  func(*householdBench, context.Context, householdPart) error
	prompts  func(w PromptWriter, round int) []comfyui.Graph
	forecast householdForecast // only of a gain
}

func householdParts() []householdPart {
	type prompts = func(PromptWriter, int) []comfyui.Graph
	single := func(prompt func(PromptWriter, int) comfyui.Graph) prompts {
		return func(w PromptWriter, round int) []comfyui.Graph { return []comfyui.Graph{prompt(w, round)} }
	}
	image := func(request func(round int) imageRequest) prompts {
		return single(func(w PromptWriter, round int) comfyui.Graph { return w.image(request(round)) })
	}
	cost := func(name string, request func(round int) imageRequest) householdPart {
		return householdPart{name: name, compare: (*householdBench).compareWithComfyUI, prompts: image(request)}
	}
	scheduled := func(form, model string) householdPart {
		return householdPart{
			name: "steps with a scheduled LoRA, " + form, compare: (*householdBench).compareWithComfyUI,
			prompts: single(func(w PromptWriter, round int) comfyui.Graph { return w.scheduledLoRA(model, round) }),
		}
	}
	gain := (*householdBench).compareAgents
	batch := image(func(round int) imageRequest { return imageRequest{model: "flux", seed: round, batch: 4} })
	return []householdPart{
		{"a batch of four", gain, batch, batchForecast(4)},
		{"16 VAE tiles", gain, single(PromptWriter.tiles), tilesForecast()},
		{"six context windows", gain, single(PromptWriter.windows), windowsForecast()},
		cost("a whole prompt, hand-written", func(round int) imageRequest { return imageRequest{model: "flux", text: strconv.Itoa(round)} }),
		cost("a whole prompt, recorded", func(round int) imageRequest { return imageRequest{model: "unet", text: strconv.Itoa(round)} }),
		cost("after a new LoRA strength", func(round int) imageRequest { return imageRequest{model: "unet", lora: 0.5 + float64(round)/20} }),
		cost("after a larger size", func(round int) imageRequest { return imageRequest{model: "unet", extraPixels: 16 * (round + 1)} }),
		cost("after another ControlNet", func(round int) imageRequest {
			return imageRequest{model: "unet", controlNet: fmt.Sprint("control_", round)}
		}),
		scheduled("hand-written", "flux"),
		scheduled("recorded", "unet"),
		{name: "an interrupt during a step", compare: (*householdBench).measureInterrupt, prompts: image(func(round int) imageRequest {
			return imageRequest{model: "flux", seed: 100 + round}
		})},
	}
}

// Measure measures what one ComfyUI gains from a second PC, and what distorch costs on one PC.
func Measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	if o.ComfyUI == "" {
		return errors.New("give a checkout of ComfyUI with -comfyui, and its Python with -python")
	}
	b := &householdBench{Options: o, Report: r, files: filepath.Join(o.Dir, "household")}
	write := exec.CommandContext(ctx, o.Python, "-B", filepath.FromSlash(householdScript), o.ComfyUI, b.files, strconv.Itoa(o.Rounds+1))
	if out, err := write.CombinedOutput(); err != nil {
		return fmt.Errorf("write the model files: %w\n%s", err, out)
	}
	defer func() { err = errors.Join(err, b.alone.Stop(), b.one.Stop(), b.two.Stop()) }()
	r.Note("random weights in f32, %d steps at %d pixels; PyTorch agents of one core each; %.0f Mbit/s", householdSteps, householdPixels, householdLink/1e6)
	var failed []error
	for _, p := range householdParts() {
		if !o.Parts.MatchString(p.name) {
			continue
		}
		if err := p.compare(b, ctx, p); err != nil {
			r.Note("%s failed: %v", p.name, err)
			failed = append(failed, fmt.Errorf("%s: %w", p.name, err))
		}
	}
	return errors.Join(failed...)
}

// startWithAgents starts a cluster and its ComfyUI, unless *into has them already.
func (b *householdBench) startWithAgents(ctx context.Context, into **Home, names ...string) (err error) {
	if *into != nil {
		return nil
	}
	python, err := filepath.Abs(b.Python)
	if err != nil {
		return err
	}
	h := &Home{Agents: names}
	defer func() {
		if err != nil {
			err = errors.Join(err, h.Stop())
		}
	}()
	h.Cluster, err = cluster.Start(ctx, cluster.Config{
		Binary: b.Binary, Dir: b.Dir, Models: filepath.Join(b.files, "models"),
		Env:     []string{"DISTORCH_AGENT_ENGINE=torch", "DISTORCH_AGENT_TORCH_PYTHON=" + python, "DISTORCH_LOG_LEVEL=info"},
		Network: netns.Options{Hosts: 2, BitsPerSecond: householdLink},
	})
	if err != nil {
		return err
	}
	for host, name := range names {
		if err := h.Cluster.Join(ctx, host, cluster.Member{Name: name, Threads: 1}); err != nil {
			return err
		}
		if err := cores.PinTree(h.Cluster.Process(name).PID(), host); err != nil {
			return err
		}
	}
	if err := b.hashFiles(ctx, h.Cluster); err != nil {
		return err
	}
	if h.web, err = h.Cluster.WebAs(ctx, "forecasts"); err != nil {
		return err
	}
	line, err := h.Cluster.Command(ctx, "token", "create", "--client", "bench")
	if err != nil {
		return err
	}
	if h.Comfy, err = comfyui.Start(ctx, b.Options, h.Cluster.Network.Hosts()[0], "8188", b.files, strings.TrimSpace(string(line))); err != nil {
		return err
	}
	if h.Writer.Moved, err = h.Comfy.ReadLoaderDefaults(ctx); err != nil {
		return err
	}
	*into = h
	return nil
}

// hashFiles waits until the agents have hashed their files, which would otherwise take a part of their cores.
func (b *householdBench) hashFiles(ctx context.Context, c *cluster.Cluster) error {
	files, err := filepath.Glob(filepath.Join(b.files, "models", "*", "*.safetensors"))
	for _, file := range files {
		if filepath.Base(filepath.Dir(file)) != "loras" {
			_, failed := c.Command(ctx, "models", "verify", filepath.Base(file))
			err = errors.Join(err, failed)
		}
	}
	return err
}

// startAlone starts a ComfyUI without the node pack on the first agent's core.
func (b *householdBench) startAlone(ctx context.Context) error {
	if err := b.startWithAgents(ctx, &b.one, "den"); err != nil || b.alone != nil {
		return err
	}
	comfy, err := comfyui.Start(ctx, b.Options, b.one.Cluster.Network.Hosts()[0], "8189", b.files, "")
	if err != nil {
		return err
	}
	b.alone = &Home{Comfy: comfy}
	return cores.PinTree(comfy.Process.PID(), 0)
}

// Stop ends ComfyUI and the cluster. h may be nil.
func (h *Home) Stop() (err error) {
	if h == nil {
		return nil
	}
	if h.Comfy != nil {
		err = h.Comfy.Stop()
	}
	if h.web != nil {
		h.web.Close()
	}
	if h.Cluster != nil {
		err = errors.Join(err, h.Cluster.Stop())
	}
	return err
}

// householdRounds has the results of one side, by round. The first round includes loading.
type householdRounds struct {
	times   []time.Duration
	outputs [][]string
	cpu     householdCPU // of the warm rounds
}

// warm returns the times without the first round.
func (r *householdRounds) warm() []time.Duration { return r.times[1:] }

// measure runs a part's rounds on two households in turn. Unless forecaster is nil, it forecasts each warm
// round before either household begins it.
func (b *householdBench) measure(ctx context.Context, p householdPart, baseline, candidate *Home, forecaster *gainForecaster) (base, got *householdRounds, err error) {
	side := func(h *Home, results *householdRounds) harness.Side {
		return func(ctx context.Context) (time.Duration, error) {
			if round := len(base.times); forecaster != nil && round > 0 && round == len(got.times) {
				if err := forecaster.forecastRound(ctx, base.times[round-1]); err != nil {
					return 0, err
				}
			}
			return b.takeTurn(ctx, h, p.prompts(h.Writer, len(results.times)), results)
		}
	}
	base, got = &householdRounds{}, &householdRounds{}
	if _, err := harness.Alternate(ctx, b.Rounds, side(baseline, base), side(candidate, got)); err != nil {
		return nil, nil, err
	}
	all := slices.Sorted(slices.Values(slices.Concat(got.outputs...)))
	if len(all) == 0 || len(slices.Compact(slices.Clone(all))) != len(all) {
		return nil, nil, errors.New("different prompts gave the same output or none, so equal outputs would prove nothing")
	}
	return base, got, nil
}

// measureInterrupt reports the time from an interrupt in the middle of a step to the end of its prompt.
func (b *householdBench) measureInterrupt(ctx context.Context, p householdPart) error {
	if err := b.startWithAgents(ctx, &b.one, "den"); err != nil {
		return err
	}
	var whole time.Duration
	var times []time.Duration
	const warmRounds = 2 // the first loads the models, and the second gives the time of a prompt
	for round := range warmRounds + b.Rounds {
		prompts := p.prompts(b.one.Writer, round)
		var took time.Duration
		var err error
		if round < warmRounds {
			whole, _, err = b.one.Comfy.Run(ctx, prompts)
		} else {
			took, err = b.one.Comfy.InterruptAfter(ctx, prompts[0], whole*2/5)
			times = append(times, took)
		}
		if err != nil {
			return err
		}
	}
	b.Ratio(p.name+": ms until the prompt has ended", float64(harness.Median(times))/float64(time.Millisecond),
		"at most %s; a whole prompt takes %s", harness.Seconds(slices.Max(times)), harness.Seconds(whole))
	return nil
}

func (b *householdBench) compareWithComfyUI(ctx context.Context, p householdPart) error {
	if err := b.startAlone(ctx); err != nil {
		return err
	}
	alone, one, err := b.measure(ctx, p, b.alone, b.one, nil)
	if err != nil {
		return err
	}
	b.Ratio(p.name+": one agent ÷ ComfyUI alone", harness.MedianRatio(alone.warm(), one.warm()),
		"%s and %s%s", harness.Seconds(harness.Median(one.warm())), harness.Seconds(harness.Median(alone.warm())), describeSteal(one))
	return nil
}

// compareAgents reports how many times as fast two agents are as one, and the error of its forecast.
func (b *householdBench) compareAgents(ctx context.Context, p householdPart) error {
	if err := b.startWithAgents(ctx, &b.one, "den"); err != nil {
		return err
	}
	if err := b.startWithAgents(ctx, &b.two, AgentNames()...); err != nil {
		return err
	}
	forecaster := &gainForecaster{householdForecast: p.forecast, one: b.one, two: b.two}
	one, two, err := b.measure(ctx, p, b.one, b.two, forecaster)
	if err != nil {
		return err
	}
	for round := range one.outputs {
		if !slices.Equal(one.outputs[round], two.outputs[round]) {
			return fmt.Errorf("in round %d, the outputs of two agents differ from those of one", round)
		}
	}
	gain := harness.MedianRatio(two.warm(), one.warm())
	b.Ratio(p.name+": speed of two agents ÷ one", gain, "%s and %s; with loading, %s and %s; identical outputs; %s",
		harness.Seconds(harness.Median(two.warm())), harness.Seconds(harness.Median(one.warm())), harness.Seconds(two.times[0]), harness.Seconds(one.times[0]), describeCPU(one, two)+describeSteal(two))
	forecast := harness.Median(forecaster.gains)
	b.Ratio(p.name+": error of the forecast gain", math.Abs(forecast/gain-1), "forecast %.3g, measured %.3g", forecast, gain)
	return nil
}
