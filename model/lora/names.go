// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/graph"
)

// rows maps a range of a layer's rows, starting at from, to a weight's rows, starting at first.
type rows struct {
	weight      string
	first, from int64
	count       int64
}

// model resolves the layer names of a file to the weights of one model.
type model struct {
	layout
	layers map[string][]rows // by dotted name: of a layer without ".weight", or of another weight's whole name
	flat   map[string]string // dotted name by that with underscores
	// extended becomes Patch.extended.
	extended bool
	// explicit says that the file lists its patches by weight, as a client's does.
	explicit    bool
	normWeights map[string]bool // set for an explicit file only
	aliases     map[string]bool // further names of layers
	widened     string          // the layer that files make wider without saying so
}

func newModel(g *graph.Model, p arch.Params) *model {
	other := p.Names()
	m := &model{layout: newLayout(g.Weights(), other.Shapes), layers: map[string][]rows{}, flat: map[string]string{}, aliases: map[string]bool{}, widened: other.Widened}
	names := slices.Sorted(maps.Keys(m.shapes))
	for _, name := range names {
		if s := m.shapes[name]; len(s) > 0 {
			m.add(strings.TrimSuffix(name, ".weight"), rows{weight: name, count: s[0]})
		}
	}
	m.addDiffusers(other.Diffusers)
	for _, name := range names {
		m.addNorm(name)
	}
	m.addParts(other.Parts)
	return m
}

func (m *model) addDiffusers(sources map[string]arch.Source) {
	for _, name := range slices.Sorted(maps.Keys(sources)) {
		if _, ok := m.shapes[name]; !ok {
			continue
		}
		at := int64(0)
		for _, s := range sources[name].Slices {
			m.add(strings.TrimSuffix(s.Tensor, ".weight"), rows{weight: name, first: at, from: s.First, count: s.Rows})
			at += s.Rows
		}
	}
}

// addNorm adds the aliases of a norm's weight. Files call it "weight" since February 2026, as ComfyUI does, and
// "scale" before that.
func (m *model) addNorm(name string) {
	s := m.shapes[name]
	for _, ending := range []string{"_norm.scale", "_norm.weight"} {
		if norm, ok := strings.CutSuffix(name, ending); ok {
			norm += "_norm"
			for _, alias := range []string{norm, norm + ".scale", norm + ".weight"} {
				if m.layers[alias] == nil {
					m.add(alias, rows{weight: name, count: s[0]})
					m.aliases[alias] = true
				}
			}
		}
	}
}

// addParts adds the layers that are a range of a weight's rows.
func (m *model) addParts(parts map[string]arch.Slice) {
	for _, layer := range slices.Sorted(maps.Keys(parts)) {
		part := parts[layer]
		if _, ok := m.shapes[part.Tensor]; ok {
			m.add(layer, rows{weight: part.Tensor, first: part.First, count: part.Rows})
			m.aliases[layer] = true
		}
	}
}

// add maps a layer name to r. It ignores duplicates, which occur when two naming schemes agree.
func (m *model) add(layer string, r rows) {
	if !slices.Contains(m.layers[layer], r) {
		m.layers[layer] = append(m.layers[layer], r)
	}
	m.flat[strings.ReplaceAll(layer, ".", "_")] = layer
}

// flatPrefixes precede a layer name written with underscores. A dotted name is preceded by any number of prefixes
// instead.
func flatPrefixes() []string { return []string{"lora_unet_", "lycoris_", "lora_transformer_"} }

func prefixes() []string {
	return []string{"diffusion_model.", "transformer.", "base_model.", "model.", "unet.", "net.", "module.", "_orig_mod."}
}

// find is the weight's rows that a layer's name means.
func (m *model) find(layer string) []rows {
	if name := processor(layer); name != "" {
		layer = name
	}
	for _, prefix := range flatPrefixes() {
		if name, ok := strings.CutPrefix(layer, prefix); ok {
			known, ok := m.flat[name]
			if !ok {
				known = m.flat[strings.Trim(name, "_")]
			}
			return m.layers[known]
		}
	}
	for rest := layer; ; {
		if r := m.layers[rest]; r != nil {
			return r
		}
		i := slices.IndexFunc(prefixes(), func(p string) bool { return strings.HasPrefix(rest, p) })
		if i < 0 {
			return nil
		}
		rest = rest[len(prefixes()[i]):]
	}
}

// precedence ranks the names of one weight. If a file has two of them, ComfyUI uses the one that comes last in its
// list of names.
func precedence(layer string) int {
	for i, prefix := range []string{"lora_unet_", "diffusion_model.", "transformer.", "lycoris_", "lora_transformer_"} {
		if strings.HasPrefix(layer, prefix) {
			return i
		}
	}
	return 5
}

// textEncoder reports whether a layer belongs to a text encoder.
func textEncoder(layer string) bool {
	for _, prefix := range []string{"lora_te", "text_encoder", "clip_l.", "clip_g.", "t5xxl.", "te1.", "te2.", "bundle_emb."} {
		if strings.HasPrefix(layer, prefix) {
			return true
		}
	}
	return false
}
