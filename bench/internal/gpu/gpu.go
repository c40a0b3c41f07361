// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package gpu compares the torch engine with eager PyTorch and ComfyUI on a GPU.
//
// Only the command bench imports it.
package gpu

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"path/filepath"
	"time"

	engine "github.com/distorch/distorch/agent/engine"
	torchengine "github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/bench/internal/harness"
	"github.com/distorch/distorch/bench/internal/synthetic"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// gpuCap is the memory of the card in the streamed figures.
const gpuCap tensor.Bytes = 12e9

// gpuBench is one run of the figures on a GPU.
type gpuBench struct {
	o       *harness.Options
	r       *harness.Report
	z       size
	program *graph.Program
	file    *synthetic.Checkpoint
	device  engine.DeviceID
	began   time.Time

	resident []byte        // output
	compute  time.Duration // of a resident step
	streamed time.Duration // of a streamed one
	need     tensor.Bytes  // of the device, resident

	trials kernels.Trials // of the device, in bf16; nil until a kernel part needs them
}

// gpuPart is a group of figures that -parts can select.
type gpuPart struct {
	name string
	run  func(context.Context) error
}

// Measure measures FLUX.1-dev's shapes with random bf16 weights on the first
// GPU: resident against eager PyTorch, streamed under a cap against the larger
// of compute and transfer and against other programs, as two members and two
// ranks, and that bits are equal. It then times the state codec, and compares each fused kernel with ComfyUI.
func Measure(ctx context.Context, o *harness.Options, r *harness.Report) (err error) {
	g := &gpuBench{o: o, r: r, began: time.Now(), z: size{3072, 24, 19, 38, 512, 1024, 1024}}
	if o.Small {
		g.z = size{256, 2, 8, 12, 64, 256, 256}
	}
	numbers := synthetic.NewBase()
	if err := errors.Join(unpack(o), synthetic.WriteBase(filepath.Join(o.Dir, "base.bin"), numbers)); err != nil {
		return err
	}
	if g.program, err = synthetic.Specialise(g.z.model(), tensor.BF16, g.z.wide, g.z.high, g.z.text); err != nil {
		return err
	}
	if g.file, err = synthetic.NewCheckpoint(g.program.Model, numbers); err != nil {
		return err
	}
	var failed []error
	parts := []gpuPart{{"resident", g.residentFigures}, {"streamed", g.streamedFigures}, {"rivals", g.baselineFigures}, {"shared", g.sharedFigures}, {"codec", g.codecFigures}}
	for _, part := range append(parts, g.kernelParts()...) {
		if !g.o.Parts.MatchString(part.name) {
			continue
		}
		if err := part.run(ctx); err != nil {
			r.Note("failed: %s: %v", part.name, err)
			failed = append(failed, fmt.Errorf("%s: %w", part.name, err))
		}
		r.Note("%s: %.0f s since the start", part.name, time.Since(g.began).Seconds())
	}
	return errors.Join(failed...)
}

// engine starts a worker whose sessions may take so much of the card.
func (g *gpuBench) engine(ctx context.Context, limit tensor.Bytes) (*torchengine.Engine, error) {
	e, err := torchengine.New(torchengine.Config{Python: g.o.Python, Threads: g.o.Threads, Memory: limit, Only: engine.DeviceID(g.o.Device)})
	if err != nil {
		return nil, err
	}
	devices, err := e.Devices(ctx)
	if err == nil && (len(devices) == 0 || devices[0].Unified && g.o.Device == "") {
		err = errors.New("PyTorch sees no GPU here")
	}
	if err != nil {
		return nil, errors.Join(err, e.Close())
	}
	g.device = devices[0].ID
	return e, nil
}

// same runs a forward and holds its bits against those of the resident stage.
func (g *gpuBench) same(ctx context.Context, h *synthetic.Chain, what string) error {
	clear(h.Output())
	if _, err := h.Forward(ctx); err != nil {
		return fmt.Errorf("%s: %w", what, err)
	}
	if g.resident == nil {
		g.resident = bytes.Clone(h.Output()) // there was no resident stage
		return nil
	}
	if !bytes.Equal(h.Output(), g.resident) {
		return fmt.Errorf("%s: other bits than the resident stage's", what)
	}
	g.r.Note("%s: the same bits", what)
	return nil
}

func (g *gpuBench) residentFigures(ctx context.Context) (err error) {
	e, err := g.engine(ctx, 0)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, e.Close()) }()
	if err := g.agrees(ctx); err != nil {
		return err
	}
	began := time.Now()
	h, err := openHost(ctx, e, g.device, g.file, g.program, nil)
	if err != nil {
		return err
	}
	defer h.Close()
	g.need = h.Stages[0].Need().Device
	d := h.Sessions[0].Device()
	g.r.GPU = d.Model
	g.r.Note("%s (%s), %v; %v of weights loaded in %s; %d+%d blocks, %d tokens", d.Model, d.ISA, d.Class(tensor.BF16), g.file.Size(), harness.Seconds(time.Since(began)),
		g.z.double, g.z.single, g.program.Dims["S"])
	if err := g.againstEager(ctx, h); err != nil {
		return err
	}
	if err := g.memory(ctx, h, "resident"); err != nil {
		return err
	}
	if err := g.same(ctx, h, "retry"); err != nil {
		return err
	}
	blocks := g.program.Model.Blocks()
	two, err := openHost(ctx, e, g.device, g.file, g.program, nil, blocks*2/5)
	if err != nil {
		return err
	}
	defer two.Close()
	return g.same(ctx, two, "two stages on the card")
}

// agrees holds a model of few blocks against eager PyTorch's in float32, where
// rounding hides nothing: it is the same forward.
func (g *gpuBench) agrees(ctx context.Context) (err error) {
	z := g.z
	z.double, z.single = 2, 4
	p, err := synthetic.Specialise(z.model(), tensor.F32, z.wide, z.high, z.text)
	if err != nil {
		return err
	}
	file, err := synthetic.NewCheckpoint(p.Model, g.file.Base)
	if err != nil {
		return err
	}
	e, err := g.engine(ctx, 0) // another process: its memory is not the resident stage's
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, e.Close()) }()
	h, err := openHost(ctx, e, g.device, file, p, nil)
	if err != nil {
		return err
	}
	defer h.Close()
	eager, err := startEager(ctx, g.o, z, g.eagerDevice(h), tensor.F32)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, eager.Close()) }()
	if err := eager.shareInputs(h, p); err != nil {
		return err
	}
	if _, err := h.Forward(ctx); err != nil {
		return err
	}
	if _, err := eager.Forward(ctx); err != nil {
		return err
	}
	off, err := eager.distance(h.Output())
	if err != nil {
		return err
	}
	const most = 1e-4
	g.r.Ratio("2+4 blocks in f32: off eager PyTorch's output", off, "the largest difference over the largest value: %.2g", off)
	if off > most {
		return fmt.Errorf("it is not the same forward: outputs of 2+4 blocks differ by %.3g", off)
	}
	return nil
}

// eagerDevice is where PyTorch runs beside it.
func (g *gpuBench) eagerDevice(h *synthetic.Chain) string {
	if d := h.Sessions[0].Device(); g.o.Small && d.Kind != "cuda" && d.Kind != "rocm" {
		return "cpu"
	}
	return string(g.device)
}

// againstEager alternates resident steps with eager PyTorch's.
func (g *gpuBench) againstEager(ctx context.Context, h *synthetic.Chain) (err error) {
	eager, err := startEager(ctx, g.o, g.z, g.eagerDevice(h), tensor.BF16)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, eager.Close()) }()
	if err := eager.shareInputs(h, g.program); err != nil {
		return err
	}
	for range 2 { // besides alternate's own warming round
		if _, err := h.Forward(ctx); err != nil {
			return err
		}
		if _, err := eager.Forward(ctx); err != nil {
			return err
		}
	}
	times, err := harness.Alternate(ctx, g.o.Rounds, h.Forward, eager.Forward)
	if err != nil {
		return err
	}
	g.resident, g.compute = bytes.Clone(h.Output()), harness.Median(times[0])
	off, err := eager.distance(g.resident)
	if err != nil {
		return err
	}
	g.r.Figure("resident step ÷ eager PyTorch", harness.MedianRatio(times[1], times[0]), harness.Target{Want: 1.02, IsMax: true}, "%s and %s; PyTorch %s, eager attention %s; outputs of all blocks in bf16 differ by %.2g",
		harness.Seconds(g.compute), harness.Seconds(harness.Median(times[1])), eager.Version, eager.attention, off)
	return nil
}

// memory compares what was predicted, counted and really taken.
func (g *gpuBench) memory(ctx context.Context, h *synthetic.Chain, what string) error {
	m, ok := h.Sessions[0].(interface {
		Measured(ctx context.Context) (torchengine.Memory, error)
	})
	if !ok {
		return nil
	}
	real, err := m.Measured(ctx)
	if err != nil || real.Peak == 0 {
		return err
	}
	_, peak, _ := h.Sessions[0].Account()
	need := h.Stages[0].Need().Device
	g.r.Ratio(what+": real peak ÷ predicted", float64(real.Peak)/float64(need+real.Fixed), "PyTorch took %v, of it %v for its libraries; predicted %v, counted %v",
		real.Peak, real.Fixed, need, peak)
	return nil
}

// streamedFigures caps the card: what does not fit rests in pinned host memory.
// It is another process than the resident one.
func (g *gpuBench) streamedFigures(ctx context.Context) (err error) {
	limit := gpuCap
	if g.o.Small {
		limit = g.need - g.file.Size()/4
	}
	e, err := g.engine(ctx, limit)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, e.Close()) }()
	began := time.Now()
	h, err := openHost(ctx, e, g.device, g.file, g.program, func(c *stage.Config) { c.Ring = g.o.Ring })
	if err != nil {
		return err
	}
	defer func() { h.Close() }()
	moved := h.Stages[0].Moved()
	if len(moved) == 0 {
		return errors.New("the model fits under the cap")
	}
	g.r.Note("capped at %v: %d of %d blocks rest in pinned host memory (the first is %d, the last %d), ring of %d, loaded in %s", limit, len(moved), g.program.Model.Blocks(),
		moved[0].Block, moved[len(moved)-1].Block, g.o.Ring, harness.Seconds(time.Since(began)))
	if err := g.same(ctx, h, "streamed, in a second process"); err != nil {
		return err
	}
	carried := func() tensor.Bytes { t := h.Stages[0].Traffic(); return t.Total().Streamed }
	before := carried()
	var steps []time.Duration
	for range g.o.Rounds {
		d, err := h.Forward(ctx)
		if err != nil {
			return err
		}
		steps = append(steps, d)
	}
	streamed := (carried() - before) / tensor.Bytes(g.o.Rounds)
	if err := errors.Join(g.same(ctx, h, "streamed, after many steps"), g.memory(ctx, h, "streamed")); err != nil {
		return err
	}
	h.Close() // the card is full of it
	h = &synthetic.Chain{}
	g.streamed = harness.Median(steps)
	return g.overlap(ctx, e, streamed)
}

// overlap holds a streamed step against compute and transfer, each alone.
func (g *gpuBench) overlap(ctx context.Context, e *torchengine.Engine, streamed tensor.Bytes) error {
	s, err := e.Open(ctx, g.device)
	if err != nil {
		return err
	}
	defer s.Close() //nolint:errcheck // nothing is running
	alone, err := g.transfer(ctx, s, streamed)
	if err != nil {
		return err
	}
	step := g.streamed
	g.r.Ratio("streamed step ÷ max(compute, transfer)", float64(step)/float64(max(g.compute, alone)),
		"%s for %v a step; compute alone %s, transfer alone %s (%.1f GB/s), their sum %s", harness.Seconds(step), streamed, harness.Seconds(g.compute), harness.Seconds(alone),
		float64(streamed)/alone.Seconds()/1e9, harness.Seconds(g.compute+alone))
	return nil
}

// transfer moves as many bytes as a step streams, from memory that is pinned
// alike, with nothing else to do.
func (g *gpuBench) transfer(ctx context.Context, s engine.Session, total tensor.Bytes) (time.Duration, error) {
	piece := min(total, 256<<20)
	if piece == 0 {
		return 0, errors.New("nothing was streamed: the model fits under the cap")
	}
	src, err := s.HostBuffer(2 * piece)
	if err != nil {
		return 0, err
	}
	defer src.Free()
	for i := range src.Host() {
		src.Host()[i] = byte(i * 7)
	}
	dst, err := s.Buffer(piece)
	if err != nil {
		return 0, err
	}
	defer dst.Free()
	var times []time.Duration
	for range 3 {
		began := time.Now()
		var last engine.Event
		for left, i := total, tensor.Bytes(0); left > 0; i++ {
			n := min(left, piece)
			last = s.Fetch(dst, 0, src, i%2*piece, n)
			left -= n
		}
		if err := s.Wait(ctx, last); err != nil {
			return 0, err
		}
		times = append(times, time.Since(began))
	}
	return harness.Median(times), nil
}

// farm.MeasureBaseline runs other programs' ways to offload under the same cap.
func (g *gpuBench) baselineFigures(ctx context.Context) error {
	if g.streamed == 0 {
		return errors.New("there is no streamed step to compare with")
	}
	var more []string
	if g.o.Small {
		more = []string{"small"}
	}
	var failed []error
	for _, how := range []string{"diffusers-blocks", "diffusers-leaves", "accelerate"} {
		v, err := runBaseline(ctx, g.o, how, gpuCap, 3, more...)
		if err != nil {
			g.r.Note("%v", err)
			failed = append(failed, err)
			continue
		}
		theirs := time.Duration(harness.Median(v.Seconds) * float64(time.Second))
		g.r.Ratio("streamed step ÷ "+how, float64(g.streamed)/float64(theirs), "%s and %s; peak %v; %v", harness.Seconds(g.streamed), harness.Seconds(theirs), tensor.Bytes(v.Peak), v.Versions)
	}
	return errors.Join(failed...)
}
