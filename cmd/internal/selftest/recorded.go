// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package selftest

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/tensor"
)

// recordedTolerances limit max|a-b| / max|b|, where b is the CPU's output in float32.
var recordedTolerances = map[tensor.DType]float64{tensor.F32: 1e-3, tensor.F16: 1e-2, tensor.BF16: 5e-2}

// recordedRun has a GPU's outputs of one model in one dtype.
type recordedRun struct {
	dtype  tensor.DType
	passes [2][]float32
}

// runRecordedModels runs small recorded models twice in each dtype, and compares them with the CPU.
// They use kernels that no golden case has, such as convolutions.
func runRecordedModels(ctx context.Context, g *oneGPU, _ Request, out *Reporter) error {
	gpu, err := g.Open(ctx, g.ID)
	if err != nil {
		return err
	}
	defer gpu.Close() //nolint:errcheck // the next probe notices a lost worker
	cpu, err := g.Engine.Open(ctx, "cpu")
	if err != nil {
		return err
	}
	defer cpu.Close() //nolint:errcheck // as above
	for _, model := range []struct {
		name  string
		build func(tensor.DType) *recordedModel
	}{{"a convolutional model", buildUNet}, {"a VAE decoder", buildVAE}} {
		out.Begin("running " + model.name + " on the CPU")
		want, err := model.build(tensor.F32).run(ctx, cpu)
		if err != nil {
			return err
		}
		var runs []recordedRun
		for _, dtype := range g.device.DTypes {
			out.Begin("running " + model.name + " in " + strings.ToLower(dtype.String()))
			m, r := model.build(dtype), recordedRun{dtype: dtype}
			for i := range r.passes {
				if r.passes[i], err = m.run(ctx, gpu); err != nil {
					return err
				}
			}
			runs = append(runs, r)
		}
		out.Add(judgeRecorded(model.name, want, runs))
	}
	return nil
}

// judgeRecorded compares a model's outputs with the CPU's and with each other.
func judgeRecorded(model string, want []float32, runs []recordedRun) (diagnose.Finding, map[string]float64) {
	measurements := map[string]float64{}
	var differences []string
	for _, r := range runs {
		dtype, e := strings.ToLower(r.dtype.String()), relativeError(r.passes[0], want)
		broken := diagnose.Finding{Severity: diagnose.Broken, Mend: "choose another dtype in the loader nodes, or " + reportAdvice}
		switch tolerance := recordedTolerances[r.dtype]; {
		case e > tolerance || math.IsNaN(e):
			broken.Text = fmt.Sprintf("%s in %s differs from the CPU's output by %.2g, and the tolerance is %.2g", model, dtype, e, tolerance)
			return broken, nil
		case !slices.Equal(r.passes[0], r.passes[1]):
			broken.Text = fmt.Sprintf("%s in %s gave two different results", model, dtype)
			return broken, nil
		}
		measurements[dtype+"_relative_error"] = e
		differences = append(differences, fmt.Sprintf("%.1e in %s", e, dtype))
	}
	text := model + " ran twice with bit-identical output; it differs from the CPU's by " + strings.Join(differences, ", ")
	return diagnose.Finding{Severity: diagnose.OK, Text: text}, measurements
}

// relativeError returns max|got-want| / max|want|. It is NaN if any value is.
func relativeError(got, want []float32) float64 {
	var difference, largest float64
	for i, w := range want {
		difference, largest = max(difference, math.Abs(float64(got[i]-w))), max(largest, math.Abs(float64(w)))
	}
	return difference / largest
}

// run computes the model on a device and returns its output.
func (m *recordedModel) run(ctx context.Context, s engine.Session) ([]float32, error) {
	segment, err := m.segment()
	if err != nil {
		return nil, err
	}
	program, err := s.Compile(ctx, segment)
	if err != nil {
		return nil, err
	}
	var held buffers
	defer held.free()
	in, out := segment.Values[0], segment.Values[1]
	for _, size := range []tensor.Bytes{in.Bytes, out.Bytes, program.Scratch()} {
		if _, err := held.take(s.Buffer, size); err != nil {
			return nil, err
		}
	}
	x, y, scratch := held[0], held[1], held[2]
	host, err := held.take(s.HostBuffer, max(in.Bytes, out.Bytes))
	if err != nil {
		return nil, err
	}
	if err := tensor.PutFloats(host.Host()[:in.Bytes], m.data, m.dtype); err != nil {
		return nil, err
	}
	bindings := []engine.Binding{{Name: in.Name, Buffer: x}, {Name: out.Name, Buffer: y}}
	computed := s.Run(program, nil, 0, scratch, bindings, s.Copy(x, 0, host, 0, in.Bytes))
	if err := s.Wait(ctx, s.Copy(host, 0, y, 0, out.Bytes, computed)); err != nil {
		return nil, err
	}
	values := make([]float32, int(out.Bytes)/m.dtype.Size())
	return values, tensor.ToF32(values, host.Host()[:out.Bytes], m.dtype)
}
