// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package selftest

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/calibration"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/cmd/internal/assemble"
	"github.com/distorch/distorch/cmd/internal/output"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/stopwatch"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/sampling"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
)

const (
	// slowFactor is the slowdown that counts as paging, or as a wrong forecast.
	slowFactor = 2
	// passTime ends a pass over the blocks early on a GPU that pages.
	passTime = 2 * time.Second
	// patternValues is the length of the random pattern that fills a buffer.
	patternValues = 1 << 16
)

// fluxProgram returns FLUX.1 dev at 1024x1024 pixels.
func fluxProgram(dtype tensor.DType) (*graph.Program, error) {
	models := families.Published()
	flux := models[slices.IndexFunc(models, func(m arch.Published) bool { return m.Name == "flux1-dev" })]
	m := flux.Params.Build(arch.Options{})
	dims, err := m.Request(map[string]int64{"width": 1024, "height": 1024, "text_tokens": 512, "batch": 1})
	if err != nil {
		return nil, err
	}
	return graph.Specialise(m, dims, dtype)
}

// timeFluxBlock times a real-size block on an empty GPU, and again on a full one.
func (p *Prober) timeFluxBlock(ctx context.Context, g *oneGPU, _ Request, out *Reporter) error {
	flux, err := fluxProgram(computeDType(g.device))
	if err != nil {
		return err
	}
	s, err := g.Open(ctx, g.ID)
	if err != nil {
		return err
	}
	defer s.Close() //nolint:errcheck // the next probe notices a lost worker
	out.Begin("measuring the rates for the forecast")
	forecast, err := p.forecastSeconds(ctx, s, flux)
	if err != nil {
		return err
	}
	b := blockTest{session: s, segment: flux.Runs[0].Block}
	if b.program, err = s.Compile(ctx, b.segment); err != nil {
		return err
	}
	out.Begin("timing a FLUX.1 block")
	times, err := b.timeOnFilledGPU(ctx, 0, func() {})
	if err != nil {
		return err
	}
	empty := times[0]
	f := diagnose.Finding{Severity: diagnose.OK, Text: fmt.Sprintf("a FLUX.1 block at 1024x1024 takes %s; the forecast is %s", output.Seconds(empty), output.Seconds(forecast))}
	if ratio := empty / forecast; ratio > slowFactor || ratio < 1.0/slowFactor {
		f.Severity, f.Mend = diagnose.Warning, "run `distorch calibrate --force` on the idle machine, and restart the agent"
	}
	out.Add(f, map[string]float64{"seconds": empty, "forecast_seconds": forecast})
	return p.checkPaging(ctx, g, b, empty, out)
}

// forecastSeconds returns the time of a model's first block by the agent's calibration, which it
// measures if none is stored.
func (p *Prober) forecastSeconds(ctx context.Context, s engine.Session, model *graph.Program) (float64, error) {
	id := calibration.Of(s.Device(), "torch", p.Version)
	c, err := assemble.Calibrations(p.Config.DataDir).Load(id)
	if err != nil || c == nil || len(c.Of(model.Compute)) == 0 { // An agent replaces a damaged file, too.
		rates, err := measure.Measure(ctx, s, model.Compute)
		if err != nil {
			return 0, err
		}
		c = calibration.New(id, calibration.Quick, [][]measure.Rates{rates}, time.Now())
	}
	sizes := c.Of(model.Compute)
	r := sizes[len(sizes)-1] // No calibrated size is larger than this block.
	return forecastFirstBlock(model, placement.Rate{Linear: r.Linear.PerSecond, Attention: r.Attention.PerSecond}, r.Elementwise.PerSecond)
}

// forecastFirstBlock returns the seconds that a plan counts for a model's first block, with resident
// weights in the compute dtype. memory is the device's elementwise rate in bytes per second.
func forecastFirstBlock(model *graph.Program, rate placement.Rate, memory float64) (float64, error) {
	stored := map[string]tensor.DType{}
	for name := range model.Model.Weights() {
		stored[name] = model.Compute
	}
	table, _, err := reconcile.Tables("", model, stored, 1)
	if err != nil {
		return 0, err
	}
	table.Head, table.Tail, table.Runs = placement.Cost{}, placement.Cost{}, table.Runs[:1]
	table.Runs[0].Count, rate.DType = 1, table.ComputeDType
	seconds, _ := placement.Device{Rates: []placement.Rate{rate}, Memory: memory}.ComputeSeconds(table) // It has a rate for the dtype.
	return seconds, nil
}

// checkPaging fills the GPU to the size that plans may use, and compares the block's time with empty.
func (p *Prober) checkPaging(ctx context.Context, g *oneGPU, b blockTest, empty float64, out *Reporter) error {
	const notFilled = "the GPU was not filled to look for paging, because "
	reader, ok := b.session.(engine.MemoryReader)
	if !ok || g.device.InRAM() {
		out.Skip(notFilled + "it computes in the machine's RAM")
		return nil
	}
	before, err := readSettledMemory(ctx, reader)
	if err != nil {
		return err
	}
	announced := g.Announced
	if announced == 0 {
		announced = assemble.AnnouncedMemory(p.Config, g.device, before.Capacity)
	}
	if g.SharedWith == "" && announced-before.Available > before.Capacity/8 {
		g.SharedWith = fmt.Sprintf("other programs hold %v", before.Others())
	}
	if g.SharedWith != "" {
		out.Skip(notFilled+"%s; close ComfyUI and undeploy all models to test that", g.SharedWith)
		return nil
	}
	size := min(announced, before.Available) // An agent also takes only the free memory.
	if err := reader.SetLimit(ctx, size); err != nil {
		return err
	}
	out.Begin(fmt.Sprintf("filling %v with blocks", size))
	times, fillErr := b.timeOnFilledGPU(ctx, size, out.heartbeat)
	if fillErr != nil && !errors.Is(fillErr, engine.ErrNoMemory) {
		return fillErr
	}
	after, err := readSettledMemory(ctx, reader)
	if err != nil {
		return err
	}
	if taken := before.Available - after.Available; taken > before.Capacity/32 {
		out.Skip("the test for paging is not valid, because another program took %v of the GPU meanwhile", taken)
		return nil
	}
	out.Add(judgePaging(g.ID, size, announced, empty, times, fillErr))
	return nil
}

// readSettledMemory reads the GPU's memory twice. Buffers are freed asynchronously, so the first
// reading may count them as another program's.
func readSettledMemory(ctx context.Context, r engine.MemoryReader) (engine.DeviceMemory, error) {
	if _, err := r.ReadMemory(ctx); err != nil {
		return engine.DeviceMemory{}, err
	}
	return r.ReadMemory(ctx)
}

// judgePaging compares the times of the blocks on a GPU filled to size with the time on an empty one.
// fillErr is set if the memory could not be allocated.
func judgePaging(id engine.DeviceID, size, announced tensor.Bytes, empty float64, times []float64, fillErr error) (diagnose.Finding, map[string]float64) {
	f := diagnose.Finding{Severity: diagnose.Warning, Mend: fmt.Sprintf("keep more of it free: start the agent with --device '%s reserve=3GB', or a larger reserve", id)}
	filled := fmt.Sprintf("the announced %v", announced)
	if size < announced {
		filled = fmt.Sprintf("the free %v of %s", size, filled)
	}
	measurements := map[string]float64{"announced_bytes": float64(announced), "filled_bytes": float64(size)}
	if fillErr != nil {
		f.Text = fmt.Sprintf("it cannot be filled to %s: %v", filled, fillErr)
		return f, measurements
	}
	slowest := slices.Max(times)
	measurements["slowest_seconds"] = slowest
	f.Text = fmt.Sprintf("filled to %s, the slowest block takes %s", filled, output.Seconds(slowest))
	if slowest > slowFactor*empty {
		f.Text += fmt.Sprintf(", which is %.1f times as long: the driver is paging GPU memory to RAM", slowest/empty)
	} else {
		f.Severity, f.Mend, f.Text = diagnose.OK, "", f.Text+": no paging"
	}
	return f, measurements
}

// blockTest runs one compiled block with random weights.
type blockTest struct {
	session engine.Session
	segment *graph.Segment
	program engine.Program
}

// timeOnFilledGPU fills the session's account to size with copies of the block's weights, as a model
// would, and returns the block's time with each copy. There is at least one copy. It calls
// onProgress after writing each copy.
func (b blockTest) timeOnFilledGPU(ctx context.Context, size tensor.Bytes, onProgress func()) ([]float64, error) {
	var held buffers
	defer held.free()
	values := slices.Concat(b.segment.Inputs, b.segment.Constants, b.segment.Outputs)
	used, _, _ := b.session.Account()
	left, packed := size-used-b.program.Scratch(), b.program.PackedBytes()
	for _, id := range values {
		left -= b.segment.Values[id].Bytes
	}
	if left > packed && left%packed > 0 {
		if _, err := b.takeRandom(ctx, &held, left%packed, b.segment.Compute); err != nil {
			return nil, err
		}
	}
	weights := make([]engine.Buffer, max(1, left/packed))
	for i := range weights {
		var err error
		if weights[i], err = b.takeRandom(ctx, &held, packed, b.segment.Compute); err != nil {
			return nil, err
		}
		onProgress()
	}
	// Activations come last, as in a stage. A driver that pages tends to put the last buffers in RAM.
	var bindings []engine.Binding
	for _, id := range values {
		v := &b.segment.Values[id]
		buffer, err := b.takeRandom(ctx, &held, v.Bytes, v.DType)
		if err != nil {
			return nil, err
		}
		bindings = append(bindings, engine.Binding{Name: v.Name, Buffer: buffer})
	}
	scratch, err := held.take(b.session.Buffer, b.program.Scratch())
	if err != nil {
		return nil, err
	}
	slices.Reverse(weights)
	return timeEach(len(weights), func(i int) error {
		return b.session.Wait(ctx, b.session.Run(b.program, weights[i], 0, scratch, bindings))
	})
}

// timeEach returns the shortest time of each of n runs over three passes, in seconds. Slow passes end
// early, so there may be fewer than n times.
func timeEach(n int, run func(i int) error) (times []float64, err error) {
	for range 3 {
		passBegan := time.Now()
		for i := 0; i < n && (i == 0 || time.Since(passBegan) < passTime); i++ {
			watch := stopwatch.Start()
			if err := run(i); err != nil {
				return nil, err
			}
			if i == len(times) {
				times = append(times, math.Inf(1))
			}
			times[i] = min(times[i], watch.Elapsed().Seconds())
		}
	}
	return times, nil
}

// takeRandom allocates n bytes of the device and fills them with small random numbers. Constant data
// would draw less power, and so run at a higher clock than a model does.
func (b blockTest) takeRandom(ctx context.Context, held *buffers, n tensor.Bytes, dtype tensor.DType) (engine.Buffer, error) {
	buffer, err := held.take(b.session.Buffer, n)
	if err != nil || n == 0 {
		return buffer, err
	}
	pattern, err := b.session.HostBuffer(tensor.Bytes(patternValues * dtype.Size()))
	if err != nil {
		return nil, err
	}
	defer pattern.Free()
	fillRandom(pattern.Host(), dtype)
	done := min(n, pattern.Bytes())
	last := b.session.Copy(buffer, 0, pattern, 0, done)
	for ; done < n; done *= 2 {
		last = b.session.Copy(buffer, done, buffer, 0, min(done, n-done), last)
	}
	return buffer, b.session.Wait(ctx, last)
}

// fillRandom writes normally distributed values with a deviation of 1/64.
func fillRandom(dst []byte, dtype tensor.DType) {
	for i, x := range sampling.Randn(1, len(dst)/dtype.Size()) {
		switch x /= 64; dtype {
		case tensor.BF16:
			binary.LittleEndian.PutUint16(dst[2*i:], tensor.BF16FromF32(x))
		case tensor.F16:
			binary.LittleEndian.PutUint16(dst[2*i:], tensor.F16FromF32(x))
		case tensor.F32:
			binary.LittleEndian.PutUint32(dst[4*i:], math.Float32bits(x))
		}
	}
}
