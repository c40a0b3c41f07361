// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/wire"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// applyLoRAs applies the plan's LoRAs to a model and its file, which the caller still owns. done
// closes the LoRA files and returns an error if one has changed since its announcement.
func (a *Agent) applyLoRAs(ctx context.Context, p *pb.Plan, m *graph.Model, file checkpoint.File, known *arch.Recognised) (_ *graph.Model, _ stage.Checkpoint, done func() error, err error) {
	plain := stage.Checkpoint{File: file, Source: known.Source}
	if len(p.Loras) == 0 {
		return m, plain, func() error { return nil }, nil
	}
	var files []checkpoint.File
	var ends []func() error
	closeAll := func() error {
		var errs []error
		for _, f := range files {
			errs = append(errs, f.Close())
		}
		for _, end := range ends {
			errs = append(errs, end())
		}
		return errors.Join(errs...)
	}
	defer func() {
		if err != nil { // a return with an error has made done nil
			err = errors.Join(err, closeAll())
		}
	}()
	compute, err := tensor.ParseDType(strings.ToUpper(p.Dtype))
	if err != nil {
		return nil, plain, nil, err
	}
	var uses []lora.Use
	var stamp checkpoint.Stamp
	for _, l := range p.Loras {
		f, was, end, err := a.OpenLoRA(ctx, l)
		if err != nil {
			return nil, plain, nil, err
		}
		files, ends, stamp = append(files, f), append(ends, end), append(stamp, was...)
		parsed, err := lora.Read(wire.LoRATensors(f), f.Metadata())
		if err != nil {
			return nil, plain, nil, fmt.Errorf("%s: %w", f.Path(), err)
		}
		mode, err := lora.ParseMode(l.Mode)
		if err != nil {
			return nil, plain, nil, err
		}
		uses = append(uses, lora.Use{Name: l.Name, Patch: lora.Match(m, known.Params, parsed), Mode: mode, Strength: l.Strength})
	}
	if slices.ContainsFunc(p.Loras, func(l *pb.LoRA) bool { return len(l.HyperParameters) > 0 }) {
		// The model becomes another variant, whose graph this build makes.
		if err := checkGraph(p, known.Params.Build(arch.Options{})); err != nil {
			return nil, plain, nil, err
		}
	}
	with, err := lora.Apply(lora.Base{Graph: m, Params: known.Params, Stored: known.Stored}, compute, uses)
	if err != nil {
		return nil, plain, nil, err
	}
	over, err := lora.NewOverlay(file, known.Source, with, files)
	if err != nil {
		return nil, plain, nil, err
	}
	made := func(weight string) bool {
		_, ok := with.Made[weight]
		return ok
	}
	return with.Graph, stage.Checkpoint{File: over, Source: over.Source, Made: made, Stamp: stamp}, closeAll, nil
}

// OpenLoRA opens a LoRA from a local folder, from other nodes or, if a client uploaded it, from a
// coordinator. stamp covers the files that may change. Call end after closing the file. It returns
// an error if the file has changed since its announcement.
func (a *Agent) OpenLoRA(ctx context.Context, l *pb.LoRA) (f checkpoint.File, stamp checkpoint.Stamp, end func() error, err error) {
	if !l.Brought || len(a.folders.Listing().Models()[l.Id]) > 0 {
		o, err := a.Open(ctx, Ref{l.Id, "LoRA " + l.Name, l.Content})
		if err == nil {
			return o.File, o.Stamp, o.settle, nil
		}
		if !l.Brought {
			return nil, nil, nil, err
		}
	}
	if a.cfg.Brought == nil {
		return nil, nil, nil, fmt.Errorf("LoRA %s is a client's, and this agent asks no coordinator for files", l.Id)
	}
	path, release, err := a.cfg.Brought.File(ctx, l.Id)
	if err != nil {
		return nil, nil, nil, err
	}
	end = func() error { release(); return nil }
	if f, err = checkpoint.Open(path); err != nil {
		return nil, nil, nil, errors.Join(err, end())
	}
	return f, nil, end, nil // what a client brought never changes, and may be dropped once it is open
}
