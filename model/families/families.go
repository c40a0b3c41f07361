// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package families is the registry of the model families that this build supports. To add a family, add one
// line to the function known.
//
// The commands, the coordinator, the agent and verify import it to recognise or describe a model. It imports
// the family packages, and must not import a file format, protobuf or an engine.
//
// A checkpoint may use the tensor names of ComfyUI, of the model's maker or of diffusers:
//
//   - A name may have a prefix, such as "model.diffusion_model.", "model.", "net.", "transformer." or
//     "_orig_mod.".
//   - The query and key norms may end in ".scale" or in ".weight", which ComfyUI has written since February
//     2026.
//   - diffusers splits some weights into several tensors: q, k and v, and also the MLP in FLUX's single blocks.
//     Their rows are concatenated, and each part may have its own quantisation. The halves of norm_out.linear
//     are swapped.
//   - In GGUF files, five-dimensional kernels may be folded into four dimensions. Under ComfyUI's names, tables
//     and one-row matrices may omit their leading 1. Keys that describe language models are ignored.
package families

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
	"github.com/distorch/distorch/model/arch/flux2"
	"github.com/distorch/distorch/model/arch/flux3"
	"github.com/distorch/distorch/model/arch/hunyuan"
	"github.com/distorch/distorch/model/arch/krea2"
	"github.com/distorch/distorch/model/arch/ltx2"
	"github.com/distorch/distorch/model/arch/ltxv"
	"github.com/distorch/distorch/model/arch/mochi"
	"github.com/distorch/distorch/model/arch/nextdit"
	"github.com/distorch/distorch/model/arch/qwenimage"
	"github.com/distorch/distorch/model/arch/qwenimage21"
	"github.com/distorch/distorch/model/arch/sd35"
	"github.com/distorch/distorch/model/arch/wan"
)

func known() arch.Known {
	return arch.Known{Foreign: foreign(), Families: []arch.Family{
		flux.Family{},
		flux.Chroma{},
		flux2.Family{},
		wan.Family{},
		qwenimage.Family{},
		qwenimage21.Family{},
		nextdit.ZImage{},
		nextdit.Lumina2{},
		sd35.Family{},
		hunyuan.Family{},
		ltxv.Family{},
		krea2.Family{},
		flux3.Family{},
		ltx2.Family{},
		mochi.Family{},
	}}
}

// Recognise detects the architecture of a checkpoint from its tensors. It reads the metadata for values that the
// shapes do not determine. The error is an *arch.Refusal.
func Recognise(tensors map[string]arch.Tensor, metadata map[string]string) (*arch.Recognised, error) {
	return withDecoder().Recognise(tensors, metadata)
}

// Params parses a model's hyper-parameters in the form that arch.HyperParameters writes.
func Params(family string, values map[string]string) (arch.Params, error) {
	f, err := withDecoder().ByName(family)
	if err != nil {
		return nil, err
	}
	return f.Params(values)
}

// StepInputs returns the per-step inputs of the family's model that takes the most of them. It returns the zero
// value for an unknown family.
func StepInputs(family string) arch.StepInputs {
	f, err := withDecoder().ByName(family)
	if err != nil {
		return arch.StepInputs{}
	}
	step := f.Smallest().Traits().Step
	for _, p := range f.Published() {
		if s := p.Params.Traits().Step; len(s.Names) > len(step.Names) {
			step = s
		}
	}
	return step
}

// ReferenceMethods returns ComfyUI's names of all methods by which models position reference latents, without
// duplicates.
func ReferenceMethods() (out []string) {
	for _, f := range known().Families {
		for _, m := range f.Smallest().Traits().References.Methods {
			if !slices.Contains(out, m) {
				out = append(out, m)
			}
		}
	}
	return out
}

// Published returns the well-known models of all families.
func Published() (out []arch.Published) {
	for _, f := range known().Families {
		out = append(out, f.Published()...)
	}
	return out
}

// Workload completes the request parameters in words with defaults. These are the family's own, or else one
// request with 512 text tokens.
func Workload(p arch.Params, words map[string]int64) map[string]int64 {
	out := map[string]int64{"text_tokens": 512, "batch": 1}
	maps.Copy(out, p.Traits().Workload)
	maps.Copy(out, words)
	return out
}

// RequestParams returns the sorted names of the request parameters of all families.
func RequestParams() []string {
	words := map[string]bool{}
	for _, p := range Published() {
		for _, d := range p.Params.Build(arch.Options{}).Dims {
			words[d.Request] = d.Request != ""
		}
	}
	return slices.DeleteFunc(arch.SortedKeys(words), func(w string) bool { return !words[w] })
}
