// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planmodel

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/agent/internal/modelfiles"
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
func (o *Opener) applyLoRAs(ctx context.Context, p *pb.Plan, m *graph.Model, file checkpoint.File, known *arch.Recognised) (_ *graph.Model, _ stage.Checkpoint, done func() error, err error) {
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
	var derivation []string
	isIdentified := true
	for _, l := range p.Loras {
		f, was, end, err := o.Files.OpenLoRA(ctx, l)
		if err != nil {
			return nil, plain, nil, err
		}
		version := identifyLoRA(l, was)
		derivation = append(derivation, fmt.Sprintf("%s %q %s %v", l.Id, version.Mark, l.Mode, l.Strength))
		isIdentified = isIdentified && version.Mark != ""
		files, ends, stamp = append(files, o.Tensors.Wrap(f, l.Id, version, mergesLoRAs(p))), append(ends, end), append(stamp, was...)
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
		_, ok := with.Computed[weight]
		return ok
	}
	if !isIdentified {
		derivation = nil
	}
	return with.Graph, stage.Checkpoint{File: over, Source: over.Source, Made: made, Derivation: strings.Join(derivation, "\n"), Stamp: stamp}, closeAll, nil
}

// mergesLoRAs reports whether a hand-written plan overwrites weights, so that another strength needs
// the originals.
func mergesLoRAs(p *pb.Plan) bool {
	return slices.ContainsFunc(p.Loras, func(l *pb.LoRA) bool { return lora.Mode(l.Mode) == lora.Merge })
}

// identifyLoRA returns the version of a LoRA with the given local files. It is empty if it is unknown.
func identifyLoRA(l *pb.LoRA, local checkpoint.Stamp) modelfiles.Version {
	switch {
	case len(local) > 0:
		return modelfiles.Version{Mark: fmt.Sprint(local)}
	case l.Brought:
		return modelfiles.Version{Mark: l.Id} // its SHA-256
	}
	return modelfiles.Version{Mark: l.Content}
}
