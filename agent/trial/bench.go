// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package trial

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
)

// bench owns the buffers of one trial. Both sides read the same inputs and write the same output.
type bench struct {
	session torch.KernelSession
	probe   *probe
	buffers []engine.Buffer
	noise   map[tensor.DType]engine.Buffer // in host memory
	values  map[string]engine.Buffer       // inputs and the output, for all tokens
	stored  engine.Buffer                  // the weights as a file would store them, on the device
	weights []engine.Weight
}

// variant is the probe compiled with or without the kernel, for a range of tokens.
type variant struct {
	kernel          *kernels.Kernel // nil: the reference arithmetic
	program         engine.Program
	packed, scratch engine.Buffer
	bindings        []engine.Binding
	took            time.Duration // of the last timed execution
}

func newBench(s torch.KernelSession, p *probe) *bench {
	return &bench{session: s, probe: p, noise: map[tensor.DType]engine.Buffer{}, values: map[string]engine.Buffer{}}
}

// free releases all buffers. The worker keeps each one until the work that uses it has run.
func (b *bench) free() {
	for _, buffer := range b.buffers {
		buffer.Free()
	}
}

func (b *bench) allocate(from func(tensor.Bytes) (engine.Buffer, error), n tensor.Bytes) (engine.Buffer, error) {
	buffer, err := from(n)
	if err == nil {
		b.buffers = append(b.buffers, buffer)
	}
	return buffer, err
}

// prepare compiles the probe for all tokens and packs its weights. Nil selects the reference.
func (b *bench) prepare(ctx context.Context, k *kernels.Kernel) (*variant, error) {
	v, err := b.compile(ctx, k, 0, b.probe.size.Tokens)
	if err != nil {
		return nil, err
	}
	if v.packed, err = b.allocate(b.session.Buffer, v.program.PackedBytes()); err != nil {
		return nil, err
	}
	if b.stored == nil {
		if err := b.uploadWeights(ctx); err != nil {
			return nil, err
		}
	}
	return v, b.session.Wait(ctx, b.pack(v))
}

// share compiles a variant again for some of its tokens.
func (b *bench) share(ctx context.Context, whole *variant, first, tokens int64) (*variant, error) {
	v, err := b.compile(ctx, whole.kernel, first, tokens)
	if err != nil {
		return nil, err
	}
	v.packed = whole.packed
	return v, nil
}

// compile returns a variant without weights. The first call must cover all tokens, because it
// allocates the inputs and the output.
func (b *bench) compile(ctx context.Context, k *kernels.Kernel, first, tokens int64) (*variant, error) {
	segment, err := b.probe.segment(k, tokens)
	if err != nil {
		return nil, err
	}
	v := &variant{kernel: k}
	if v.program, err = b.session.Compile(ctx, segment); err != nil || b.probe.role == kernels.Dequantise {
		return v, err
	}
	if v.scratch, err = b.allocate(b.session.Buffer, v.program.Scratch()); err != nil {
		return nil, err
	}
	for _, ids := range [][]graph.ValueID{segment.Inputs, segment.Outputs} {
		for _, id := range ids {
			value := &segment.Values[id]
			binding := engine.Binding{Name: value.Name}
			if binding.Buffer, err = b.value(ctx, value); err != nil {
				return nil, err
			}
			if hasTokenRows(value.Name) {
				binding.Offset = value.Bytes / tensor.Bytes(tokens) * tensor.Bytes(first)
			}
			v.bindings = append(v.bindings, binding)
		}
	}
	return v, nil
}

// value returns the buffer of an input or of the output, filled with noise at first.
func (b *bench) value(ctx context.Context, v *graph.Tensor) (engine.Buffer, error) {
	if buffer := b.values[v.Name]; buffer != nil {
		return buffer, nil
	}
	buffer, err := b.allocate(b.session.Buffer, v.Bytes)
	if err != nil {
		return nil, err
	}
	b.values[v.Name] = buffer
	return buffer, b.fill(ctx, buffer, v.DType, len(b.values))
}

const (
	// noiseElements is the period of the inputs. It is prime, so that rows differ.
	noiseElements = 262147
	// outlier is the last element of every input. It exposes a kernel that takes a scale from all rows.
	outlier = 7
)

// fill writes normally distributed numbers to a buffer. Different phases give different numbers.
func (b *bench) fill(ctx context.Context, buffer engine.Buffer, d tensor.DType, phase int) (err error) {
	size := tensor.Bytes(d.Size())
	period := noiseElements * size
	noise := b.noise[d]
	if noise == nil {
		if noise, err = b.allocate(b.session.HostBuffer, period+size); err != nil {
			return err
		}
		b.noise[d] = noise
		numbers := append(normal(rand.New(rand.NewPCG(1, 2)), noiseElements), outlier)
		if err := tensor.PutFloats(noise.Host(), numbers, d); err != nil {
			return err
		}
	}
	var last engine.Event
	from := tensor.Bytes(phase*40009%noiseElements) * size
	for at := tensor.Bytes(0); at < buffer.Bytes(); from = 0 {
		n := min(period-from, buffer.Bytes()-at)
		last, at = b.session.Copy(buffer, at, noise, from, n, last), at+n
	}
	return b.session.Wait(ctx, b.session.Copy(buffer, buffer.Bytes()-size, noise, period, size, last))
}

// uploadWeights generates the stored weights and copies them to the device.
func (b *bench) uploadWeights(ctx context.Context) (err error) {
	var raw []byte
	if b.weights, raw, err = b.probe.storedWeights(); err != nil {
		return err
	}
	n := tensor.Bytes(len(raw))
	host, err := b.session.HostBuffer(n)
	if err != nil {
		return err
	}
	defer host.Free()
	copy(host.Host(), raw)
	if b.stored, err = b.allocate(b.session.Buffer, n); err != nil {
		return err
	}
	return b.session.Wait(ctx, b.session.Copy(b.stored, 0, host, 0, n))
}

func (b *bench) pack(v *variant) engine.Event {
	return b.session.Pack(v.program, v.packed, 0, b.stored, b.weights)
}

// execute issues the work that is tried: dequantising the weights, or running the segment.
func (b *bench) execute(v *variant) engine.Event {
	if b.probe.role == kernels.Dequantise {
		return b.pack(v)
	}
	return b.session.Run(v.program, v.packed, 0, v.scratch, v.bindings)
}

// accounted returns the bytes that the engine reserves for the temporaries of an execution.
func (b *bench) accounted(v *variant) tensor.Bytes {
	if holder, ok := b.session.(engine.ExpansionHolder); ok && b.probe.role == kernels.Dequantise {
		return holder.HeldExpansion()
	}
	return v.program.Scratch() - v.program.Segment().Arena
}

// shortExecution is the time below which the launch of an execution would distort its timing.
const shortExecution = 2 * time.Millisecond

// time returns the device time of one execution. A short one is queued behind another, so that its
// launch overlaps with earlier work as it does in a forward.
func (b *bench) time(ctx context.Context, v *variant) (time.Duration, error) {
	if v.took < shortExecution && !b.session.Device().Unified {
		b.execute(v)
	}
	event := b.execute(v)
	if err := b.session.Wait(ctx, event); err != nil {
		return 0, err
	}
	took, _ := b.session.Took(event)
	v.took = max(took, time.Microsecond)
	return v.took, nil
}

// timeRounds returns the device times of minRounds executions.
func (b *bench) timeRounds(ctx context.Context, v *variant) (times []time.Duration, err error) {
	times = make([]time.Duration, minRounds)
	for i := range times {
		if times[i], err = b.time(ctx, v); err != nil {
			return nil, err
		}
	}
	return times, nil
}

// sampleRows is the number of rows that are compared at the start, the middle and the end of an
// output. At the smallest size, that is all rows.
const sampleRows = 128

// sample executes variants that together cover all tokens, and returns some rows of their output.
func (b *bench) sample(ctx context.Context, variants ...*variant) ([]byte, error) {
	output, rows := b.values[outputName], b.probe.size.Tokens
	if b.probe.role == kernels.Dequantise {
		output, rows = variants[0].packed, int64(len(b.weights))*b.probe.size.Hidden
	}
	// A kernel that writes nothing must not find an earlier result there.
	if err := b.fill(ctx, output, b.probe.outputDType(), 0); err != nil {
		return nil, err
	}
	for _, v := range variants {
		if err := b.session.Wait(ctx, b.execute(v)); err != nil {
			return nil, err
		}
	}
	row := output.Bytes() / tensor.Bytes(rows)
	window := row * sampleRows
	host, err := b.session.HostBuffer(3 * window)
	if err != nil {
		return nil, err
	}
	defer host.Free()
	var last engine.Event
	for i, first := range []int64{0, (rows - sampleRows) / 2, rows - sampleRows} {
		last = b.session.Copy(host, tensor.Bytes(i)*window, output, tensor.Bytes(first)*row, window, last)
	}
	if err := b.session.Wait(ctx, last); err != nil {
		return nil, err
	}
	return append([]byte(nil), host.Host()...), nil
}
