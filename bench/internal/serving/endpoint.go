// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serving

import (
	"context"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/bench/internal/cores"
	"github.com/distorch/distorch/bench/internal/forwards"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/testing/cluster"
	"github.com/distorch/distorch/internal/testing/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// What the endpoint is measured with: FLUX.1's sizes of a request on a model so
// narrow that a step is short, one whose steps are long, and one whose forward is
// next to nothing.
const (
	wideRequest  = 1024 // pixels
	wideText     = 512
	narrowHidden = 128

	pairHidden = 512
	pairBlocks = 8 // of each kind, so that each stage has one kind
	pairPixels = 256
	pairText   = 64

	loadHidden  = 128
	loadPixels  = 32
	loadText    = 2
	loadFLOPs   = 10e6
	loadClients = 16
	loadFor     = 10 * time.Second
)

// MeasureEndpoint measures the HTTPS endpoint on loopback, with processes of
// their own for coordinator and agents.
func MeasureEndpoint(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	models := filepath.Join(o.Dir, "endpoint-models")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	bf16 := func(string) tensor.DType { return tensor.BF16 }
	for name, f := range map[string]flux.Model{
		"narrow": synthetic.Flux(narrowHidden, 1, 1, 1), "pair": synthetic.Flux(pairHidden, pairHidden/128, pairBlocks, pairBlocks), "load": loadModel(),
	} {
		if err := weights.Write(filepath.Join(models, name+".safetensors"), weights.Entries(f.Build(arch.Options{}), bf16)); err != nil {
			return err
		}
	}
	c, err := harness.StartCluster(ctx, o, models, 0, cluster.Member{Name: "a", Threads: 1}, cluster.Member{Name: "b", Threads: 1})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	cores, err := cores.Pin(c, "a", "b")
	if err != nil {
		return err
	}
	r.Note("coordinator and two agents of one thread each on loopback; %s", cores)
	w, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer w.Close()
	return errors.Join(overheadFigure(ctx, o, r, c, w), pairFigure(ctx, o, r, c, w), loadFigure(ctx, r, c, w))
}

// loadModel is narrow on all sides.
func loadModel() flux.Model {
	f := synthetic.Flux(loadHidden, 1, 1, 1)
	f.Channels, f.Context, f.Vector = 4, 64, 64
	return f
}

func deploy(ctx context.Context, c *cluster.Cluster, name, model, workload string, pins string) error {
	args := []string{"deploy", name, "--wait", "--model", model + ".safetensors", "--dtype", "f32", "--workload", workload}
	if pins != "" {
		args = append(args, "--pin", pins)
	}
	_, err := c.Command(ctx, args...)
	return err
}

// overheadFigure is what a forward over HTTPS takes beyond the cluster's own
// part, for the bytes of FLUX.1 at 1024x1024.
func overheadFigure(ctx context.Context, o *harness.Options, r *harness.Report, c *cluster.Cluster, w *cluster.Web) error {
	f := synthetic.Flux(narrowHidden, 1, 1, 1)
	if err := deploy(ctx, c, "narrow", "narrow", fmt.Sprintf("%dx%[1]d,tokens=%d", wideRequest, wideText), "a=2"); err != nil {
		return err
	}
	for _, d := range []tensor.DType{tensor.F32, tensor.BF16} {
		a := forwards.NewFluxRequest("narrow", f, wideRequest, wideText, d)
		digest, err := a.Prepare(ctx, w)
		if err != nil {
			return err
		}
		bytesBoth := 2 * 16 * 128 * 128 * int64(d.Size())
		var over, wires, walls, own []time.Duration
		for round := range o.Rounds + 1 {
			wall, inside, err := a.Forward(ctx, w, digest, "overhead", round, 0)
			if err != nil {
				return err
			}
			wire, err := loopback(ctx, bytesBoth/2)
			if err != nil {
				return err
			}
			if round > 0 {
				over, wires, walls, own = append(over, wall-inside-wire), append(wires, wire), append(walls, wall), append(own, inside)
			}
		}
		r.Figure(fmt.Sprintf("ms beyond the step and its bytes, x in %v", d), max(0, float64(harness.Median(over))/1e6), harness.Target{Want: 5, IsMax: true},
			"%v to the client, %v of it the cluster's, %v for 2×%v over TLS; hidden %d, 1+1 blocks, 1024², %d tokens",
			harness.Median(walls).Round(time.Microsecond), harness.Median(own).Round(time.Microsecond), harness.Median(wires).Round(time.Microsecond), tensor.Bytes(bytesBoth/2), narrowHidden, wideText)
	}
	return nil
}

// pairFigure is a step at CFG 3 against one at CFG 1, on two equal stages.
func pairFigure(ctx context.Context, o *harness.Options, r *harness.Report, c *cluster.Cluster, w *cluster.Web) error {
	f := synthetic.Flux(pairHidden, pairHidden/128, pairBlocks, pairBlocks)
	if err := deploy(ctx, c, "pair", "pair", fmt.Sprintf("%dx%[1]d,tokens=%d", pairPixels, pairText), fmt.Sprintf("a=%d,b=%[1]d", pairBlocks)); err != nil {
		return err
	}
	a := forwards.NewFluxRequest("pair", f, pairPixels, pairText, tensor.F32)
	digest, err := a.Prepare(ctx, w)
	if err != nil {
		return err
	}
	step := 0
	branches := func(n int) harness.Side {
		return func(ctx context.Context) (time.Duration, error) {
			step++
			began := time.Now()
			g, gctx := errgroup.WithContext(ctx)
			for branch := range n {
				g.Go(func() error {
					_, _, err := a.Forward(gctx, w, digest, "pair", step, branch)
					return err
				})
			}
			err := g.Wait()
			return time.Since(began), err
		}
	}
	times, err := harness.Alternate(ctx, o.Rounds, branches(1), branches(2))
	if err != nil {
		return err
	}
	r.Figure("CFG 3 against CFG 1, two equal stages", harness.MedianRatio(times[0], times[1]), harness.Target{Want: 1.65, IsMax: true}, "%s and %s per step; hidden %d, %d+%[4]d blocks, %d×%[5]d pixels, f32",
		harness.Seconds(harness.Median(times[1])), harness.Seconds(harness.Median(times[0])), pairHidden, pairBlocks, pairPixels)
	return nil
}

// loadFigure is many small forwards from many clients.
func loadFigure(ctx context.Context, r *harness.Report, c *cluster.Cluster, w *cluster.Web) error {
	f := loadModel()
	flops, err := flopsOf(f.Build(arch.Options{}), loadPixels, loadText)
	if err != nil {
		return err
	}
	if flops > loadFLOPs {
		return fmt.Errorf("the model of the load takes %.3g FLOP, more than %.3g", flops, loadFLOPs)
	}
	if err := deploy(ctx, c, "load", "load", fmt.Sprintf("%dx%[1]d,tokens=%d,in_flight=8", loadPixels, loadText), "a=2"); err != nil {
		return err
	}
	a := forwards.NewFluxRequest("load", f, loadPixels, loadText, tensor.F32)
	digest, err := a.Prepare(ctx, w)
	if err != nil {
		return err
	}
	var done, failed atomic.Int64
	var first error
	var once sync.Once
	var wg sync.WaitGroup
	began := time.Now()
	for client := range loadClients {
		wg.Go(func() {
			for step := 0; time.Since(began) < loadFor && ctx.Err() == nil; step++ {
				if _, _, err := a.Forward(ctx, w, digest, fmt.Sprint("load", client), step, 0); err != nil {
					failed.Add(1)
					once.Do(func() { first = err })
					continue
				}
				done.Add(1)
			}
		})
	}
	wg.Wait()
	rate := float64(done.Load()) / time.Since(began).Seconds()
	r.Figure("forwards per second", rate, harness.Target{Want: 200}, "%d clients, %.2g MFLOP each, for %v; %d CPUs for all of it", loadClients, flops/1e6, loadFor, runtime.NumCPU())
	r.Figure("errors of these", float64(failed.Load()), harness.Target{Want: 0, IsMax: true}, "of %d", done.Load()+failed.Load())
	return first
}

// flopsOf is a whole forward.
func flopsOf(m *graph.Model, pixels, text int64) (float64, error) {
	p, err := synthetic.Specialise(m, tensor.F32, pixels, pixels, text)
	if err != nil {
		return 0, err
	}
	all := int64(0)
	add := func(s *graph.Segment, n int) {
		if s != nil {
			all += int64(n) * (s.Cost.LinearFLOPs + s.Cost.AttentionFLOPs)
		}
	}
	add(p.Head, 1)
	for _, run := range p.Runs {
		add(run.Entry, 1)
		add(run.Block, run.Count)
	}
	add(p.Tail, 1)
	if all < 0 || all == math.MaxInt64 {
		return 0, errors.New("the model's operations cannot be counted")
	}
	return float64(all), nil
}
