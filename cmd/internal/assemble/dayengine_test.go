// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
)

// dayEngine gives simulated GPUs two properties of the PyTorch engine, whose worker process cannot run in
// virtual time. It accepts recorded graphs, which take their memory but compute nothing. It also asks for
// temporary memory to pad a product of few rows, so that a smaller request can need more than a larger one.
type dayEngine struct{ engine.Engine }

func withDayEngine(a *Agent) {
	a.wrapEngine = func(e engine.Engine) engine.Engine { return dayEngine{e} }
}

func (e dayEngine) Devices(ctx context.Context) ([]engine.Device, error) {
	devices, err := e.Engine.Devices(ctx)
	for i := range devices {
		devices[i].RecordingVersion = recording.Version
	}
	return devices, err
}

func (e dayEngine) Open(ctx context.Context, id engine.DeviceID) (engine.Session, error) {
	s, err := e.Engine.Open(ctx, id)
	if err != nil {
		return nil, err
	}
	return daySession{s.(localSession)}, nil
}

type daySession struct{ localSession }

type paddedProgram struct {
	engine.Program
	engine.Placer
}

// Scratch adds what Program.padded of worker/program.py counts.
func (p paddedProgram) Scratch() tensor.Bytes {
	const minRows = 4
	s, padding := p.Segment(), int64(0)
	for _, step := range s.Steps {
		if step.Op != graph.OpLinear {
			continue
		}
		weight := s.Weights[step.Weights[0]].Shape
		if n, _ := s.Values[step.In[0]].Shape.Elements(); n < minRows*weight[1] {
			padding = max(padding, 2*4*minRows*(weight[0]+weight[1]))
		}
	}
	return p.Program.Scratch() + tensor.Bytes(padding)
}

type recordedProgram struct{ segment *graph.Segment }

func (p recordedProgram) Segment() *graph.Segment { return p.segment }
func (p recordedProgram) Scratch() tensor.Bytes   { return p.segment.Arena }

func (p recordedProgram) PackedBytes() tensor.Bytes {
	offset, n := p.Placed(len(p.segment.Weights) - 1)
	return offset + n
}

func (p recordedProgram) Placed(i int) (offset, n tensor.Bytes) {
	for k := range i + 1 {
		offset += n
		n, _ = p.segment.Weights[k].Shape.Bytes(p.segment.WeightDType(k))
	}
	return offset, n
}

func (s daySession) Compile(ctx context.Context, segment *graph.Segment) (engine.Program, error) {
	if segment.Recorded() != nil {
		return recordedProgram{segment}, nil
	}
	p, err := s.localSession.Compile(ctx, segment)
	if err != nil {
		return nil, err
	}
	return paddedProgram{p, p.(engine.Placer)}, nil
}

func (s daySession) Pack(p engine.Program, dst engine.Buffer, at tensor.Bytes, src engine.Buffer, weights []engine.Weight, after ...engine.Event) engine.Event {
	if padded, ok := p.(paddedProgram); ok {
		return s.localSession.Pack(padded.Program, dst, at, src, weights, after...)
	}
	return s.Fetch(dst, at, src, 0, 0, after...)
}

func (s daySession) Run(p engine.Program, weights engine.Buffer, at tensor.Bytes, scratch engine.Buffer, bindings []engine.Binding, after ...engine.Event) engine.Event {
	if padded, ok := p.(paddedProgram); ok {
		return s.localSession.Run(padded.Program, weights, at, scratch, bindings, after...)
	}
	return s.Copy(scratch, 0, scratch, 0, 0, after...)
}
