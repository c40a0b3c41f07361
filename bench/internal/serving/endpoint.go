// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/bench/cluster"
	"github.com/distorch/distorch/bench/weights"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/safetensors"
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

// endpointFigures measures the HTTPS endpoint on loopback, with processes of
// their own for coordinator and agents.
func endpointFigures(ctx context.Context, o *options, r *report) (err error) {
	models := filepath.Join(o.dir, "endpoint-models")
	if err := os.Mkdir(models, 0o700); err != nil {
		return err
	}
	defer os.RemoveAll(models)
	bf16 := func(string) tensor.DType { return tensor.BF16 }
	for name, f := range map[string]flux.Model{
		"narrow": fluxOf(narrowHidden, 1, 1, 1), "pair": fluxOf(pairHidden, pairHidden/128, pairBlocks, pairBlocks), "load": loadModel(),
	} {
		if err := weights.Write(filepath.Join(models, name+".safetensors"), weights.Entries(f.Build(arch.Options{}), bf16)); err != nil {
			return err
		}
	}
	c, err := startCluster(ctx, o, models, 0, cluster.Member{Name: "a", Threads: 1}, cluster.Member{Name: "b", Threads: 1})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, c.Stop()) }()
	cores, err := pin(c, "a", "b")
	if err != nil {
		return err
	}
	r.note("coordinator and two agents of one thread each on loopback; %s", cores)
	w, err := c.Web(ctx)
	if err != nil {
		return err
	}
	defer w.Close()
	return errors.Join(overheadFigure(ctx, o, r, c, w), pairFigure(ctx, o, r, c, w), loadFigure(ctx, r, c, w))
}

// loadModel is narrow on all sides.
func loadModel() flux.Model {
	f := fluxOf(loadHidden, 1, 1, 1)
	f.Channels, f.Context, f.Vector = 4, 64, 64
	return f
}

// ask is a forward's body and where it goes.
type ask struct {
	deployment string
	given      []safetensors.Data // the conditioning
	x          safetensors.Data
	step       []safetensors.Data // further per-step inputs
	dims       string             // JSON of the request parameters that no shape determines, or empty
}

func fluxAsk(deployment string, f flux.Model, pixels, text int64, dtype tensor.DType) ask {
	return ask{
		deployment: deployment,
		given:      []safetensors.Data{zeros("context", tensor.F32, 1, text, f.Context), zeros("y", tensor.F32, 1, f.Vector), zeros("guidance", tensor.F32, 1)},
		x:          zeros("x", dtype, 1, f.Channels, pixels/8, pixels/8),
	}
}

// askFor has the inputs of a program of any family.
func askFor(deployment string, p *graph.Program) ask {
	a := ask{deployment: deployment}
	for _, v := range graph.ConditioningLayout(p).Values {
		if v.Bytes > 0 {
			a.given = append(a.given, zeros(v.Name, tensor.F32, v.Shape...))
		}
	}
	for _, v := range p.Inputs {
		if v.Name == "x" {
			a.x = zeros(v.Name, tensor.BF16, v.Shape...)
		}
	}
	return a
}

func (a ask) body(metadata map[string]string) ([]byte, error) {
	if a.dims != "" {
		metadata["dims"] = a.dims
	}
	return encoded(metadata, append([]safetensors.Data{a.x, safetensors.FromFloat32s("timestep", tensor.Shape{1}, []float32{0.75})}, a.step...)...)
}

func zeros(name string, d tensor.DType, shape ...int64) safetensors.Data {
	n := d.Size()
	for _, s := range shape {
		n *= int(s)
	}
	return safetensors.Data{Entry: safetensors.Entry{Name: name, DType: d, Shape: shape}, Bytes: make([]byte, n)}
}

func encoded(metadata map[string]string, all ...safetensors.Data) ([]byte, error) {
	var b bytes.Buffer
	err := safetensors.Encode(&b, all, metadata)
	return b.Bytes(), err
}

// prepare sends the conditioning and gives its digest.
func (a ask) prepare(ctx context.Context, w *cluster.Web) (string, error) {
	blob, err := encoded(nil, a.given...)
	if err != nil {
		return "", err
	}
	sum := sha256.Sum256(blob)
	digest := hex.EncodeToString(sum[:])
	_, err = w.Call(ctx, "PUT", "/v1/blobs/"+digest, blob)
	return digest, err
}

// forward makes one and says how long it took here and, of it, the cluster.
func (a ask) forward(ctx context.Context, w *cluster.Web, digest, run string, step, branch int) (wall, own time.Duration, err error) {
	_, wall, own, err = a.answer(ctx, w, digest, run, step, branch)
	return wall, own, err
}

// answer is forward that gives the values, too.
func (a ask) answer(ctx context.Context, w *cluster.Web, digest, run string, step, branch int) (values []byte, wall, own time.Duration, err error) {
	body, err := a.body(map[string]string{"run": run, "step": strconv.Itoa(step), "branch": strconv.Itoa(branch), "conditioning": digest})
	if err != nil {
		return nil, 0, 0, err
	}
	began := time.Now()
	answer, err := w.Call(ctx, "POST", "/v1/deployments/"+a.deployment+"/forward", body)
	wall = time.Since(began)
	if err != nil {
		return nil, 0, 0, err
	}
	f, err := safetensors.Parse(bytes.NewReader(answer))
	if err != nil {
		return nil, 0, 0, err
	}
	var timing struct {
		Forward float64 `json:"forward_s"`
	}
	if err := json.Unmarshal([]byte(f.Metadata()["timing"]), &timing); err != nil {
		return nil, 0, 0, err
	}
	for _, t := range f.Tensors() {
		all, _, err := f.Read(t.Name)
		if err != nil {
			return nil, 0, 0, err
		}
		values = append(values, all...)
	}
	return values, wall, time.Duration(timing.Forward * float64(time.Second)), nil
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
func overheadFigure(ctx context.Context, o *options, r *report, c *cluster.Cluster, w *cluster.Web) error {
	f := fluxOf(narrowHidden, 1, 1, 1)
	if err := deploy(ctx, c, "narrow", "narrow", fmt.Sprintf("%dx%[1]d,tokens=%d", wideRequest, wideText), "a=2"); err != nil {
		return err
	}
	for _, d := range []tensor.DType{tensor.F32, tensor.BF16} {
		a := fluxAsk("narrow", f, wideRequest, wideText, d)
		digest, err := a.prepare(ctx, w)
		if err != nil {
			return err
		}
		bytesBoth := 2 * 16 * 128 * 128 * int64(d.Size())
		var over, wires, walls, own []time.Duration
		for round := range o.rounds + 1 {
			wall, inside, err := a.forward(ctx, w, digest, "overhead", round, 0)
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
		r.figure(fmt.Sprintf("ms beyond the step and its bytes, x in %v", d), max(0, float64(median(over))/1e6), target{5, true},
			"%v to the client, %v of it the cluster's, %v for 2×%v over TLS; hidden %d, 1+1 blocks, 1024², %d tokens",
			median(walls).Round(time.Microsecond), median(own).Round(time.Microsecond), median(wires).Round(time.Microsecond), tensor.Bytes(bytesBoth/2), narrowHidden, wideText)
	}
	return nil
}

// pairFigure is a step at CFG 3 against one at CFG 1, on two equal stages.
func pairFigure(ctx context.Context, o *options, r *report, c *cluster.Cluster, w *cluster.Web) error {
	f := fluxOf(pairHidden, pairHidden/128, pairBlocks, pairBlocks)
	if err := deploy(ctx, c, "pair", "pair", fmt.Sprintf("%dx%[1]d,tokens=%d", pairPixels, pairText), fmt.Sprintf("a=%d,b=%[1]d", pairBlocks)); err != nil {
		return err
	}
	a := fluxAsk("pair", f, pairPixels, pairText, tensor.F32)
	digest, err := a.prepare(ctx, w)
	if err != nil {
		return err
	}
	step := 0
	branches := func(n int) side {
		return func(ctx context.Context) (time.Duration, error) {
			step++
			began := time.Now()
			g, gctx := errgroup.WithContext(ctx)
			for branch := range n {
				g.Go(func() error {
					_, _, err := a.forward(gctx, w, digest, "pair", step, branch)
					return err
				})
			}
			err := g.Wait()
			return time.Since(began), err
		}
	}
	times, err := alternate(ctx, o.rounds, branches(1), branches(2))
	if err != nil {
		return err
	}
	r.figure("CFG 3 against CFG 1, two equal stages", medianRatio(times[0], times[1]), target{1.65, true}, "%s and %s per step; hidden %d, %d+%[4]d blocks, %d×%[5]d pixels, f32",
		seconds(median(times[1])), seconds(median(times[0])), pairHidden, pairBlocks, pairPixels)
	return nil
}

// loadFigure is many small forwards from many clients.
func loadFigure(ctx context.Context, r *report, c *cluster.Cluster, w *cluster.Web) error {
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
	a := fluxAsk("load", f, loadPixels, loadText, tensor.F32)
	digest, err := a.prepare(ctx, w)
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
				if _, _, err := a.forward(ctx, w, digest, fmt.Sprint("load", client), step, 0); err != nil {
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
	r.figure("forwards per second", rate, target{200, false}, "%d clients, %.2g MFLOP each, for %v; %d CPUs for all of it", loadClients, flops/1e6, loadFor, runtime.NumCPU())
	r.figure("errors of these", float64(failed.Load()), target{0, true}, "of %d", done.Load()+failed.Load())
	return first
}

// flopsOf is a whole forward.
func flopsOf(m *graph.Model, pixels, text int64) (float64, error) {
	p, err := specialise(m, tensor.F32, pixels, pixels, text)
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
