// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flux

import (
	"errors"
	"fmt"
	"maps"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

const (
	chromaName  = "chroma"
	chromaTitle = "Chroma"
	approximate = "distilled_guidance_layer."
)

// Chroma is the family of Chroma and Chroma1-HD.
type Chroma struct{}

// Name returns "chroma".
func (Chroma) Name() string { return chromaName }

// Title returns "Chroma".
func (Chroma) Title() string { return chromaTitle }

// Params parses stored hyper-parameters into a ChromaModel.
func (Chroma) Params(values map[string]string) (arch.Params, error) {
	return arch.ReadParams[ChromaModel](values)
}

// Smallest returns a model with one block of each kind. Its modulation network has five layers, as in all
// published models.
func (Chroma) Smallest() arch.Params {
	return ChromaModel{Channels: 16, Hidden: 64, Heads: 2, MLP: 256, Context: 64, Inner: 64, Layers: 5, Double: 1, Single: 1, Axes: []int64{8, 12, 12}}
}

// Published returns the sizes that all Chroma models have.
func (Chroma) Published() []arch.Published {
	return []arch.Published{{
		Name: "chroma", Title: chromaTitle, Source: "lodestones/Chroma1-HD transformer/config.json", Branches: 2,
		Params: ChromaModel{
			Channels: 16, Hidden: 3072, Heads: 24, MLP: 12288, Context: 4096, Inner: 5120, Layers: 5, Double: 19, Single: 38, Axes: []int64{16, 56, 56},
		},
		Workload: map[string]int64{"width": 1024, "height": 1024, "text_tokens": 256},
	}}
}

// Markers returns the old and the new name of a norm in the modulation network.
func (Chroma) Markers() []string {
	return []string{approximate + "norms.0.scale", approximate + "norms.0.weight"}
}

// Claims reports whether the tensors include the modulation network.
func (Chroma) Claims(own map[string]arch.Tensor) bool {
	return arch.HasPrefix(own, approximate)
}

// Recognise reads the hyper-parameters from shapes and checks every tensor against
// them.
func (family Chroma) Recognise(file arch.File) (*arch.Recognised, error) {
	for name := range file.Tensors {
		if strings.HasPrefix(name, "nerf_") {
			return nil, arch.Unsupported("variant", "this is Chroma Radiance, which works on pixels; %s runs", chromaTitle)
		}
	}
	file, sources := file.RenameNorms()
	theirs := underDiffusersNames(file.Tensors)
	if !theirs {
		file, sources = renameApproximator(file, sources)
	}
	r, _, err := arch.FitNamed(family, file, sources, theirs, ChromaModel.underOwnNames, ChromaModel.underDiffusersNames, family.model)
	if err != nil {
		return nil, err
	}
	r.Variant = chromaTitle
	return r, nil
}

// renameApproximator gives the modulation network's norms their old names.
func renameApproximator(file arch.File, sources map[string]arch.Source) (arch.File, map[string]arch.Source) {
	out, from := maps.Clone(file.Tensors), maps.Clone(sources)
	if from == nil {
		from = map[string]arch.Source{}
	}
	for name, t := range file.Tensors {
		norm, ok := strings.CutSuffix(name, ".weight")
		if !ok || !strings.HasPrefix(norm, approximate+"norms.") || has(file.Tensors, norm+".scale") {
			continue
		}
		delete(out, name)
		out[norm+".scale"] = t
		from[norm+".scale"] = arch.Source{Slices: []arch.Slice{{Tensor: file.Prefix + name}}}
	}
	file.Tensors = out
	return file, from
}

// chromaNames lists the tensors whose shapes determine the hyper-parameters.
type chromaNames struct{ img, txt, last, mlp, norm, double, single string }

func (ChromaModel) underOwnNames() chromaNames {
	return chromaNames{
		img: "img_in.weight", txt: "txt_in.weight", last: "final_layer.linear.weight", mlp: "double_blocks.0.img_mlp.0.weight",
		norm: "double_blocks.0.img_attn.norm.query_norm.scale", double: "double_blocks.", single: "single_blocks.",
	}
}

func (ChromaModel) underDiffusersNames() chromaNames {
	return chromaNames{
		img: "x_embedder.weight", txt: "context_embedder.weight", last: "proj_out.weight", mlp: "transformer_blocks.0.ff.net.0.proj.weight",
		norm: "transformer_blocks.0.attn.norm_q.weight", double: "transformer_blocks.", single: "single_transformer_blocks.",
	}
}

func (family Chroma) model(file arch.File, names func(ChromaModel) chromaNames) (f ChromaModel, err error) {
	n := names(f)
	read := file.Extents(family, &err)
	img := read(n.img, 2)
	f.Hidden, f.Channels = img[0], img[1]/(patch*patch)
	f.Context, f.MLP = read(n.txt, 2)[1], read(n.mlp, 2)[0]
	in, out := read(approximate+"in_proj.weight", 2), read(n.last, 2)
	f.Inner = in[0]
	head := read(n.norm, 1)[0]
	switch {
	case err != nil:
		return f, err
	case img[1] != out[0] || img[1]%(patch*patch) != 0:
		return f, arch.Unsupported("variant", "a %s whose img_in takes %d features and whose final layer gives %d: must be as many, for patches of 2x2 cells", chromaTitle, img[1], out[0])
	case f.Hidden%head != 0:
		return f, arch.Malformed("heads", "head size %d (length of query_norm.scale) does not divide the hidden size %d", head, f.Hidden)
	}
	f.Heads = f.Hidden / head
	for _, run := range []struct {
		name  string
		count *int64
	}{{n.double, &f.Double}, {n.single, &f.Single}, {approximate + "layers.", &f.Layers}} {
		if *run.count, err = file.Blocks(family, run.name); err != nil {
			return f, err
		}
	}
	if f.used() > modulations {
		return f, arch.Unsupported("variant", "a %s of %d double and %d single blocks, which take %d modulations: it makes %d", chromaTitle, f.Double, f.Single, f.used(), modulations)
	}
	f.Axes, err = file.Axes(head, 16, 56, 56)
	return f, err
}

// Traits returns FLUX.1's latents and noise levels (ComfyUI comfy/supported_models.py). Guidance defaults to 0.
// ComfyUI's class ignores reference latents.
func (f ChromaModel) Traits() arch.Traits {
	m := f.flux()
	m.Guidance = true
	t := m.Traits()
	t.Unguided, t.IgnoredInputs = true, []string{"y", arch.ReferenceLatents, "ref_latents_method"}
	t.Companions = arch.Companions{Type: "chroma", Encoders: []string{"t5xxl"}, VAE: "ae"}
	t.UNetConfig = map[string]int64{
		"hidden_size": f.Hidden, "num_heads": f.Heads, "context_in_dim": f.Context, "out_dim": f.Hidden, "hidden_dim": f.Inner, "n_layers": f.Layers,
	}
	return t
}

// Names returns diffusers' names, and the rows of q, k and v in a single block's first linear.
func (f ChromaModel) Names() arch.Names {
	return arch.Names{Diffusers: f.diffusers(), Parts: f.flux().Names().Parts}
}

// diffusers returns FLUX.1's sources without the modulations, plus the sources of the modulation network
// (diffusers transformer_chroma.py).
func (f ChromaModel) diffusers() map[string]arch.Source {
	out := f.flux().diffusers()
	maps.DeleteFunc(out, func(name string, _ arch.Source) bool {
		for _, part := range []string{"time_in.", "vector_in.", "_mod.lin.", ".modulation.", ".adaLN_modulation."} {
			if strings.Contains(name, part) {
				return true
			}
		}
		return false
	})
	add := func(to, from string, rows int64) {
		out[approximate+to] = arch.Source{Slices: []arch.Slice{{Tensor: approximate + from, Rows: rows}}}
	}
	for _, kind := range []string{".weight", ".bias"} {
		add("in_proj"+kind, "in_proj"+kind, f.Inner)
		add("out_proj"+kind, "out_proj"+kind, f.Hidden)
		for i := range f.Layers {
			layer := fmt.Sprintf("layers.%d.", i)
			add(layer+"in_layer"+kind, layer+"linear_1"+kind, f.Inner)
			add(layer+"out_layer"+kind, layer+"linear_2"+kind, f.Inner)
		}
	}
	for i := range f.Layers {
		norm := fmt.Sprintf("norms.%d.", i)
		add(norm+"scale", norm+"weight", f.Inner)
	}
	return out
}

// Widen returns an error, because no LoRA widens a layer of Chroma.
func (f ChromaModel) Widen(weight string, to tensor.Shape) (arch.Params, error) {
	return nil, arch.Unsupported("variant", "weight %s cannot become %v", arch.Quote(weight), to)
}

// Check validates hyper-parameters from an untrusted source.
func (f ChromaModel) Check() error {
	if f.Layers < 1 || f.Layers > arch.MaxBlocks || f.Inner < 1 || f.Inner > arch.MaxWidth {
		return errors.New("the network of its modulations is of no model")
	}
	if err := f.flux().Check(); err != nil {
		return err
	}
	if f.used() > modulations {
		return fmt.Errorf("its blocks take %d modulations of %d", f.used(), modulations)
	}
	return nil
}
