// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// Recognised is a checkpoint's architecture, with the location and format of its weights.
type Recognised struct {
	Arch    string // "flux"
	Variant string // "FLUX.1 dev"
	Prefix  string // precedes the model's tensor names in the file: "model.diffusion_model." or ""
	Params  Params
	// Stored is the dtype of every weight of the model, by name without Prefix.
	Stored map[string]tensor.DType
	// Products are the demands of quantised layers on their matrix products, by the same names. It has
	// no entries for quantised.Unspecified.
	Products map[string]quantised.Product
	// Unknown lists the tensors under Prefix that the architecture does not use. Foreign lists the file's tensors
	// outside Prefix.
	Unknown []string
	Foreign []string
	// Sources has the weights that are not simply the file's tensor of the same name, by name without Prefix. See
	// [Recognised.Source].
	Sources map[string]Source
}

// Source returns the origin of the graph's weight with this name, which has no Prefix.
func (r *Recognised) Source(name string) Source {
	s, ok := r.Sources[name]
	if !ok {
		s.Slices = []Slice{{Tensor: r.Prefix + name}}
	}
	s.Product = r.Products[name]
	return s
}

// ComputeDType returns the default compute dtype.
func (r *Recognised) ComputeDType() tensor.DType { return tensor.BF16 }

// Known lists the kinds of files that a build recognises.
type Known struct {
	Families []Family
	Foreign  []Foreign // unsupported kinds, tested in this order
}

// ByName returns the family with this name.
func (k Known) ByName(name string) (Family, error) {
	i := slices.IndexFunc(k.Families, func(f Family) bool { return f.Name() == name })
	if i < 0 {
		return nil, fmt.Errorf("architecture %s: its hyper-parameters are not known to this build", Quote(name))
	}
	return k.Families[i], nil
}

// claimed returns the family that a model belongs to, or nil.
func (k Known) claimed(own map[string]Tensor) Family {
	i := slices.IndexFunc(k.Families, func(f Family) bool { return f.Claims(own) })
	if i < 0 {
		return nil
	}
	return k.Families[i]
}

// maxTensors limits the tensors of a file. The file readers have their own limits too.
const maxTensors = 100_000

// Recognise detects the architecture of a checkpoint from its tensors. It reads the metadata for values that the
// shapes do not determine. The error is a *Refusal.
func (k Known) Recognise(tensors map[string]Tensor, metadata map[string]string) (*Recognised, error) {
	if len(tensors) == 0 {
		return nil, Malformed("empty", "the file has no tensors")
	}
	if len(tensors) > maxTensors {
		return nil, Malformed("size", "the file has %d tensors, more than %d", len(tensors), maxTensors)
	}
	if name := k.doubled(tensors); name != "" {
		return nil, Malformed("tensor-doubled", "%s is there a second time as %s: keep one of them", Quote(name), Quote(diffusionPrefix+name))
	}
	own, foreign, prefix := k.strip(tensors)
	family := k.claimed(own)
	if family == nil {
		return nil, k.refuse(own)
	}
	if err := refuseQuantised(own); err != nil {
		return nil, err
	}
	r, err := family.Recognise(File{own, prefix, metadata})
	if err != nil {
		return nil, err
	}
	r.Arch, r.Prefix, r.Foreign = family.Name(), prefix, foreign
	r.Products = r.products(tensors)
	if err := graph.Validate(r.Params.Build(Options{})); err != nil {
		return nil, Malformed("size", "%v", err)
	}
	return r, nil
}

// diffusionPrefix precedes the diffusion model's tensor names in checkpoints that hold several models.
const diffusionPrefix = "model.diffusion_model."

// prefixes returns the prefixes that programs put before a diffusion model's tensor names. ComfyUI's own list
// (comfy/model_detection.py) comes first, then those of trainers and of saved pipelines.
func prefixes() []string {
	return []string{diffusionPrefix, "model.model.", "net.", "model.", "diffusion_model.", "transformer.", "module."}
}

// doubled returns the first tensor of a model that exists both with and without diffusionPrefix. It returns "" if
// there is none, or if the whole model is duplicated.
func (k Known) doubled(tensors map[string]Tensor) (first string) {
	prefixed, both := 0, 0
	for name := range tensors {
		rest, ok := strings.CutPrefix(name, diffusionPrefix)
		if !ok {
			continue
		}
		prefixed++
		if _, ok := tensors[rest]; ok {
			if both++; first == "" || rest < first {
				first = rest
			}
		}
	}
	if both == 0 || both == len(tensors)-prefixed || k.claimed(tensors) == nil {
		return ""
	}
	return first
}

// strip finds and removes the prefix of a supported model, or else that of a known foreign one. If there is
// neither, the whole file counts as the model.
func (k Known) strip(tensors map[string]Tensor) (own map[string]Tensor, foreign []string, prefix string) {
	for _, prefix := range prefixes() {
		own := under(tensors, prefix)
		if len(own) > 0 && (prefix == diffusionPrefix || k.claimed(own) != nil) {
			return own, beside(tensors, prefix), prefix
		}
	}
	if k.claimed(tensors) != nil {
		return tensors, nil, ""
	}
	if prefix := k.wrapper(tensors); prefix != "" {
		if own := under(tensors, prefix); k.claimed(own) != nil {
			return own, beside(tensors, prefix), prefix
		}
	}
	if _, known := k.foreign(SortedKeys(tensors)); !known {
		for _, prefix := range prefixes() {
			own := under(tensors, prefix)
			if _, known := k.foreign(SortedKeys(own)); known {
				return own, beside(tensors, prefix), prefix
			}
		}
	}
	return tensors, nil, ""
}

// wrapper returns the prefix of a model that a program saved as part of its own module, such as "_orig_mod." or
// "dit.". It returns "" unless there is exactly one match.
func (k Known) wrapper(tensors map[string]Tensor) string {
	var out []string
	for _, f := range k.Families {
		for _, marker := range f.Markers() {
			marker = "." + marker
			for name := range tensors {
				if prefix, ok := strings.CutSuffix(name, marker); ok {
					out = append(out, prefix+".")
				}
			}
		}
	}
	if len(out) != 1 {
		return ""
	}
	return out[0]
}

// under returns the tensors whose names begin with prefix, with the prefix removed.
func under(tensors map[string]Tensor, prefix string) map[string]Tensor {
	own := map[string]Tensor{}
	for name, t := range tensors {
		if rest, ok := strings.CutPrefix(name, prefix); ok {
			own[rest] = t
		}
	}
	return own
}

// beside returns the sorted names that do not begin with prefix.
func beside(tensors map[string]Tensor, prefix string) (foreign []string) {
	for name := range tensors {
		if !strings.HasPrefix(name, prefix) {
			foreign = append(foreign, name)
		}
	}
	slices.Sort(foreign)
	return foreign
}

// SortedKeys returns a map's keys in ascending order.
func SortedKeys[V any](m map[string]V) []string {
	keys := make([]string, 0, len(m))
	for k := range m {
		keys = append(keys, k)
	}
	slices.Sort(keys)
	return keys
}
