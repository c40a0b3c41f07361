// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package parallel

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/kernels"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/base/netns"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// The models that are shared over links have FLUX.1's and WAN's blocks, and enough of them that
// the first one, whose K and V nothing hides, is not most of a forward.
const (
	linksDouble, linksSingle = 2, 4
	linksWAN                 = 12
	linksPixels              = 480
	linksText                = 128
	// linksBusy is how long K and V take on the wire, of what one half takes to compute.
	linksBusy = 0.8
	// linksSlow is the slower of two unlike cores, as a part of the other one.
	linksSlow = 3.0 / 7
)

// linkBench is two agents of one thread and core each, on hosts of their own.
type linkBench struct {
	*harness.Options
	*harness.Report
	c     *cluster.Cluster
	web   *cluster.Web
	model linkModel

	mu    sync.Mutex // guards the fields below and the outputs, while forwards run at the same time
	steps int
	runs  map[string]bool // that are open
}

// linkModel is a checkpoint of made-up weights, and what is asked of it.
type linkModel struct {
	name, file, workload string
	program              *graph.Program
}

// writeLinkModel writes a model into a folder; words are those beside size and text.
func writeLinkModel(dir, name string, m *graph.Model, pixels int64, words map[string]int64) (linkModel, error) {
	l := linkModel{name: name, file: strings.ToLower(name) + ".safetensors", workload: fmt.Sprintf("%dx%[1]d,tokens=%d", pixels, linksText)}
	all := map[string]int64{"batch": 1, "text_tokens": linksText, "width": pixels, "height": pixels}
	for word, n := range words {
		all[word] = n
		l.workload += fmt.Sprintf(",%s=%d", word, n)
	}
	dims, err := m.Request(all)
	if err != nil {
		return l, err
	}
	if l.program, err = graph.Specialise(m, dims, tensor.BF16); err != nil {
		return l, err
	}
	entries := weights.Entries(m, func(string) tensor.DType { return tensor.BF16 })
	for i := range entries {
		if e := &entries[i]; e.Name == "patch_embedding.weight" { // WAN's files have it as a convolution's
			e.Shape = tensor.Shape{e.Shape[0], e.Shape[1] / 4, 1, 2, 2}
		}
	}
	return l, weights.Write(filepath.Join(dir, l.file), entries)
}

func writeLinkFlux(dir string, hidden, heads int64) (linkModel, error) {
	return writeLinkModel(dir, "FLUX", synthetic.Flux(hidden, heads, linksDouble, linksSingle).Build(arch.Options{}), linksPixels, nil)
}

// writeNamedLinkModel writes the model of a [linkPart]. Fixed costs weigh most in FLUX-1024, which
// has a third of FLUX.1's width.
func writeNamedLinkModel(dir, name string) (linkModel, error) {
	switch name {
	case "FLUX":
		return writeLinkFlux(dir, synthetic.BlockHidden, synthetic.BlockHeads)
	case "FLUX-1024":
		return writeLinkModel(dir, name, synthetic.Flux(synthetic.SmallHidden, synthetic.SmallHeads, linksDouble, linksSingle).Build(arch.Options{}), linksPixels, nil)
	case deepFlux:
		return writeDeepFlux(dir)
	case codedFlux:
		return writeLinkModel(dir, name, codedFluxGraph(), codedPixels, nil)
	case codedWAN:
		return writeLinkModel(dir, name, codedWANGraph(), codedPixels, map[string]int64{"frames": 1})
	}
	return writeLinkWAN(dir)
}

func writeLinkWAN(dir string) (linkModel, error) {
	m, err := synthetic.PublishedGraph("wan2.1-1.3b")
	if err != nil {
		return linkModel{}, err
	}
	m.Runs[0].Count = linksWAN
	return writeLinkModel(dir, "WAN", m, linksPixels, map[string]int64{"frames": 1})
}

// MeasureLinks compares sequence parallelism over a link with one agent.
func MeasureLinks(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models, calibrated := filepath.Join(o.Dir, "links-models"), filepath.Join(o.Dir, "links-calibrated")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	b := &linkBench{Options: o, Report: r, runs: map[string]bool{}}
	parts := slices.DeleteFunc(b.allParts(), func(p linkPart) bool { return !o.Parts.MatchString(p.name) })
	written := map[string]linkModel{}
	for _, p := range parts {
		if _, ok := written[p.model]; !ok {
			if written[p.model], err = writeNamedLinkModel(models, p.model); err != nil {
				return err
			}
		}
	}
	if err := cluster.Calibrate(ctx, o.Binary, calibrated); err != nil {
		return err
	}
	b.c, err = cluster.Start(ctx, cluster.Config{Binary: o.Binary, Dir: o.Dir, Models: models, Calibrated: calibrated, Network: netns.Options{Hosts: 3}},
		cluster.Member{Name: "a", Threads: 1}, cluster.Member{Name: "b", Threads: 1})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, b.c.Stop()) }()
	cores, err := cores.Pin(b.c, "a", "b")
	if err != nil {
		return err
	}
	r.Note("%d+%d blocks of FLUX.1, %d of WAN 2.1 1.3B; %d×%[4]d pixels, %d text tokens, bf16; %s", linksDouble, linksSingle, linksWAN, linksPixels, linksText, cores)
	if b.web, err = b.c.Web(ctx); err != nil {
		return err
	}
	defer b.web.Close()
	for _, m := range written { // Background hashing would take a part of the agents' cores.
		if _, err := b.c.Command(ctx, "models", "verify", m.file); err != nil {
			return err
		}
	}
	var failed []error
	for _, p := range parts {
		if err := b.take(ctx, written[p.model]); err != nil {
			return err
		}
		if err := p.run(ctx); err != nil {
			failed = append(failed, fmt.Errorf("%s: %w", p.name, err))
		}
	}
	return errors.Join(failed...)
}

// linkPart is one measurement, and the name of its model.
type linkPart struct {
	name, model string
	run         func(context.Context) error
}

func (b *linkBench) allParts() []linkPart {
	return []linkPart{
		{"no limit, FLUX-1024", "FLUX-1024", b.free},
		{"slow link, FLUX-1024", "FLUX-1024", b.shaped},
		{"no limit, FLUX", "FLUX", b.free},
		{"no limit, WAN", "WAN", b.free},
		{"slow link, FLUX", "FLUX", b.shaped},
		{"slow link, WAN", "WAN", b.shaped},
		{"narrow", "WAN", b.narrow},
		{"falling link", "WAN", b.falling},
		{"state codec", codedFlux, func(ctx context.Context) error { return kernels.MeasureStateCodec(ctx, b.Options, b.Report) }},
		{"coded state, FLUX", codedFlux, b.codedSpeed(1, 0.85)},
		{"coded state, bytes", codedWAN, b.codedBytes},
		{"coded state, WAN", codedWAN, b.codedSpeed(1, 0.85)},
		{"parallel steps", deepFlux, b.parallelSteps},
		// These parts come last, because the cluster remembers that the agent was slow.
		{"coded state, half speed", codedWAN, b.codedSpeed(0.5, 0.8)},
		{"unequal cores", "WAN", b.unlike},
	}
}

// take has each agent hold a model by itself.
func (b *linkBench) take(ctx context.Context, m linkModel) error {
	if b.model == m {
		return nil
	}
	if err := b.endRuns(ctx); err != nil {
		return err
	}
	b.model = m
	for name, other := range map[string]string{"a": "b", "b": "a"} {
		if _, err := b.deploy(ctx, name, "--exclude", other, "--split", "layers"); err != nil {
			return err
		}
	}
	return nil
}

// deploy gives the forecast of a forward.
func (b *linkBench) deploy(ctx context.Context, name string, args ...string) (float64, error) {
	if _, err := b.c.Command(ctx, append([]string{"deploy", name, "--wait", "--model", b.model.file, "--dtype", "bf16", "--objective", "latency", "--workload", b.model.workload}, args...)...); err != nil {
		return 0, err
	}
	var all []struct {
		Plan struct {
			Forecast struct {
				Step float64 `json:"step_seconds"`
			} `json:"forecast"`
		} `json:"plan"`
	}
	if err := b.c.Query(ctx, &all, "status", name); err != nil || len(all) != 1 {
		return 0, errors.Join(err, fmt.Errorf("status of %s: %d deployments", name, len(all)))
	}
	return all[0].Plan.Forecast.Step, nil
}

// forwards are timed one by one; their outputs must all be alike.
func (b *linkBench) forwards(ctx context.Context, name string, out *[]byte) (harness.Side, error) {
	a := forwards.NewRequest(name, b.model.program)
	digest, err := a.Prepare(ctx, b.web)
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context) (time.Duration, error) {
		b.mu.Lock()
		b.steps++
		step := b.steps
		b.runs[name] = true
		b.mu.Unlock()
		values, took, _, err := a.Answer(ctx, b.web, digest, name, step, 0)
		b.mu.Lock()
		defer b.mu.Unlock()
		if err == nil && *out != nil && !bytes.Equal(*out, values) {
			err = errors.New("other bits than before")
		}
		*out = values
		return took, err
	}, nil
}

// together runs one forward on each of the deployments at the same time. Its duration is the
// harmonic mean of theirs, which is what the cores take for as many forwards if none is ever idle.
func (b *linkBench) together(ctx context.Context, names []string, out *[]byte) (harness.Side, error) {
	sides := make([]harness.Side, len(names))
	for i, name := range names {
		var err error
		if sides[i], err = b.forwards(ctx, name, out); err != nil {
			return nil, err
		}
	}
	return func(ctx context.Context) (time.Duration, error) {
		times := make([]time.Duration, len(sides))
		var all errgroup.Group
		for i, s := range sides {
			all.Go(func() (err error) {
				times[i], err = s(ctx)
				return err
			})
		}
		if err := all.Wait(); err != nil {
			return 0, err
		}
		rate := 0.0
		for _, t := range times {
			rate += 1 / float64(t)
		}
		return time.Duration(float64(len(times)) / rate), nil
	}, nil
}

// against times the shared deployment beside others, whose outputs must equal its own. A name such
// as "a+b" stands for independent forwards at the same time.
func (b *linkBench) against(ctx context.Context, names ...string) ([][]time.Duration, error) {
	var out []byte
	var sides []harness.Side
	for _, name := range names {
		s, err := b.together(ctx, strings.Split(name, "+"), &out)
		if err != nil {
			return nil, err
		}
		sides = append(sides, s)
	}
	return b.alternateShared(ctx, sides...)
}

// alternateShared times the sides in turns. The first is the shared deployment, which learns its
// shares from a few forwards beforehand.
func (b *linkBench) alternateShared(ctx context.Context, sides ...harness.Side) ([][]time.Duration, error) {
	for range 3 {
		if _, err := sides[0](ctx); err != nil {
			return nil, err
		}
	}
	times, err := harness.Alternate(ctx, b.Rounds, sides...)
	if err != nil {
		return nil, err
	}
	return times, b.shared(ctx)
}

// shared says what each member did, and that all did something.
func (b *linkBench) shared(ctx context.Context) error {
	var all []struct {
		Stages []struct {
			Members []struct {
				Node    string  `json:"node_name"`
				Share   float64 `json:"share"`
				Compute float64 `json:"compute_seconds"`
				Waiting float64 `json:"waiting_seconds"`
				Problem string  `json:"problem"`
			} `json:"members"`
		} `json:"stages"`
	}
	if err := b.c.Query(ctx, &all, "status", "both"); err != nil {
		return err
	}
	var text []string
	for _, d := range all {
		for _, s := range d.Stages {
			for _, m := range s.Members {
				text = append(text, fmt.Sprintf("%s %.0f %%, computed %.3g s, waited %.3g s", m.Node, 100*m.Share, m.Compute, m.Waiting))
				if m.Problem != "" {
					return fmt.Errorf("node %s takes no part: %s", m.Node, m.Problem)
				}
			}
		}
	}
	if len(text) != 2 {
		return fmt.Errorf("the stage has %d members, want 2", len(text))
	}
	b.Note("last forward: %s", strings.Join(text, "; "))
	return nil
}

func (b *linkBench) forecast(name string, forecast float64, times []time.Duration) {
	measured := harness.Median(times).Seconds()
	b.Figure("forecast error, "+name, math.Abs(forecast/measured-1), harness.Target{Want: 0.1, IsMax: true}, "forecast %.4g s, measured %.4g s", forecast, measured)
}

// free is the link as it is.
func (b *linkBench) free(ctx context.Context) error {
	forecast, err := b.deploy(ctx, "both", "--split", "tokens")
	if err != nil {
		return err
	}
	times, err := b.against(ctx, "both", "a", "a+b")
	if err != nil {
		return err
	}
	b.Figure("two agents ÷ two independent forwards, no limit, "+b.model.name, harness.MedianRatio(times[0], times[2])/2, harness.Target{Want: 0.95},
		"%s; %.3g times as fast as one agent (%s), where independent forwards give %.3g",
		harness.Seconds(harness.Median(times[0])), harness.MedianRatio(times[0], times[1]), harness.Seconds(harness.Median(times[1])), 2*harness.MedianRatio(times[2], times[1]))
	b.forecast("no limit, "+b.model.name, forecast, times[0])
	return nil
}

// keyValueBytes returns the size of K and V in all blocks of a forward.
func (b *linkBench) keyValueBytes() tensor.Bytes {
	p, sum := b.model.program, tensor.Bytes(0)
	for i := range p.Runs {
		_, kv := p.Runs[i].Attended()
		sum += kv * tensor.Bytes(p.Runs[i].Count)
	}
	return sum
}

// rate is that of a link where K and V take so much of the time in which an agent
// computes half of a forward.
func (b *linkBench) rate(ctx context.Context) (bitsPerSecond uint64, err error) {
	half := b.keyValueBytes() / 2
	var out []byte
	one, err := b.forwards(ctx, "a", &out)
	if err != nil {
		return 0, err
	}
	var times []time.Duration
	for range 4 {
		t, err := one(ctx)
		if err != nil {
			return 0, err
		}
		times = append(times, t)
	}
	return uint64(8 * float64(half) / (linksBusy * harness.Median(times[1:]).Seconds() / 2)), nil
}

// limit shapes the agents' links; 0 ends it.
func (b *linkBench) limit(bitsPerSecond uint64) error {
	var errs []error
	for _, name := range []string{"a", "b"} {
		errs = append(errs, b.c.Network.Hosts()[b.c.HostOf(name)].SetRate(bitsPerSecond))
	}
	return errors.Join(errs...)
}

func (b *linkBench) endRuns(ctx context.Context) error {
	for run := range b.runs {
		if _, err := b.web.Call(ctx, "DELETE", "/v1/runs/"+run, nil); err != nil {
			return err
		}
	}
	clear(b.runs)
	return nil
}

// measure has the agents learn how fast their links are, which they do while they are idle.
func (b *linkBench) measure(ctx context.Context) error {
	if err := b.endRuns(ctx); err != nil {
		return err
	}
	_, err := b.c.Command(ctx, "calibrate", "--cluster", "--refresh")
	return err
}

// shaped is a link that K and V nearly fill.
func (b *linkBench) shaped(ctx context.Context) error {
	rate, err := b.rate(ctx)
	if err != nil {
		return err
	}
	if err := b.limit(rate); err != nil {
		return err
	}
	defer func() { _ = b.limit(0) }() // the next part says what it cannot
	if err := b.measure(ctx); err != nil {
		return err
	}
	forecast, err := b.deploy(ctx, "both", "--split", "tokens")
	if err != nil {
		return err
	}
	times, err := b.against(ctx, "both", "a")
	if err != nil {
		return err
	}
	b.Figure("two agents ÷ one, slow link, "+b.model.name, harness.MedianRatio(times[0], times[1]), harness.Target{Want: 1.65}, "%s, %s; %.3g Mbit/s, where K and V take %.2g of an agent's compute time",
		harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])), float64(rate)/1e6, linksBusy)
	b.forecast("slow link, "+b.model.name, forecast, times[0])
	return nil
}

// unlike has one core compute less than the other.
func (b *linkBench) unlike(ctx context.Context) error {
	end, err := cores.Limit(linksSlow, b.c.Process("b").PID())
	if err != nil {
		return err
	}
	defer end()
	if err := b.measure(ctx); err != nil {
		return err
	}
	if _, err := b.deploy(ctx, "both", "--split", "tokens"); err != nil {
		return err
	}
	slow, err := b.forwards(ctx, "b", new([]byte))
	if err != nil {
		return err
	}
	for range 2 { // with the rounds, as many as an agent takes to believe it
		if _, err := slow(ctx); err != nil {
			return err
		}
	}
	times, err := b.against(ctx, "both", "a", "b")
	if err != nil {
		return err
	}
	var parts []float64
	for i := range times[0] {
		both, a, b := times[0][i].Seconds(), times[1][i].Seconds(), times[2][i].Seconds()
		parts = append(parts, 1/both/(1/a+1/b))
	}
	b.Figure("unequal agents ÷ sum of their rates", harness.Median(parts), harness.Target{Want: 0.9}, "%s together, %s and %s alone",
		harness.Seconds(harness.Median(times[0])), harness.Seconds(harness.Median(times[1])), harness.Seconds(harness.Median(times[2])))
	// The core was slowed after it was measured: the forwards of its own have told how much.
	forecast, err := b.deploy(ctx, "both", "--split", "tokens")
	if err != nil {
		return err
	}
	b.forecast("unequal cores", forecast, times[0])
	return nil
}

// falling is a link that drops to a tenth between two forwards: the first member goes on
// alone when it has waited for as long as it would take itself.
func (b *linkBench) falling(ctx context.Context) error {
	rate, err := b.rate(ctx)
	if err != nil {
		return err
	}
	if _, err := b.deploy(ctx, "both", "--split", "tokens"); err != nil {
		return err
	}
	var out []byte
	both, err := b.forwards(ctx, "both", &out)
	if err != nil {
		return err
	}
	one, err := b.forwards(ctx, "a", &out)
	if err != nil {
		return err
	}
	alone, err := one(ctx)
	if err != nil {
		return err
	}
	var times []time.Duration
	for i := range 3 + b.Rounds {
		if i == 3 { // shares are learnt
			if err := b.limit(rate / 10); err != nil {
				return err
			}
			defer func() { _ = b.limit(0) }()
		}
		t, err := both(ctx)
		if err != nil {
			return err
		}
		times = append(times, t)
	}
	b.Figure("time of the first forward after the link drops to a tenth ÷ one agent's", times[3].Seconds()/alone.Seconds(), harness.Target{Want: 3, IsMax: true}, "%s, %s before, %s alone; bit-identical output", harness.Seconds(times[3]), harness.Seconds(times[2]), harness.Seconds(alone))
	b.Figure("time of later forwards on that link ÷ one agent's", harness.Median(times[4:]).Seconds()/alone.Seconds(), harness.Target{Want: 1.1, IsMax: true}, "%s", harness.Seconds(harness.Median(times[4:])))
	return nil
}
