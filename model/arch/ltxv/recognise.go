// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltxv

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// Markers returns the linear that computes the modulation tables, under ComfyUI's and diffusers' names.
func (Family) Markers() []string {
	return []string{"adaln_single.linear.weight", "time_embed.linear.weight"}
}

// Claims reports whether that linear and the latent's projection exist. It excludes LTX-2, which also has audio
// tensors. It matches prefixes, because a quantised layer has other tensors.
func (Family) Claims(own map[string]arch.Tensor) bool {
	table, latent := false, false
	for name := range own {
		switch {
		case strings.HasPrefix(name, "audio_"):
			return false
		case strings.HasPrefix(name, "adaln_single.linear."), strings.HasPrefix(name, "time_embed.linear."):
			table = true
		case strings.HasPrefix(name, "patchify_proj."), strings.HasPrefix(name, "proj_in."):
			latent = true
		}
	}
	return table && latent
}

// Recognise reads the hyper-parameters from shapes and metadata, and checks every tensor
// against them.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	relatives := [][2]string{{"keyframes_abs_pos_embedding", "a relative of " + title + " that marks keyframes"}}
	if err := arch.RefuseRelatives(file.Tensors, relatives, title+" runs"); err != nil {
		return nil, err
	}
	_, ok := file.Tensors["proj_in.weight"]
	r, f, err := arch.FitNamed(family, file, nil, ok, func(name string) string { return name }, diffusersName, family.model)
	if err != nil {
		return nil, err
	}
	if err := file.TransformerConfig().Require(title, map[string]any{
		"image_model": "ltxv", "num_layers": f.Blocks, "rope_type": "interleaved", "frequencies_precision": "float32", "use_middle_indices_grid": false,
		"timestep_scale_multiplier": 1000, "cross_attention_adaln": false, "caption_proj_before_connector": false,
	}); err != nil {
		return nil, err
	}
	r.Variant = title
	return r, nil
}

// model reads the hyper-parameters of a file. called translates the graph's tensor names to the file's.
func (family Family) model(file arch.File, called func(string) string) (f Model, err error) {
	extents := file.Extents(family, &err)
	read := func(name string) tensor.Shape { return extents(called(name), 2) }
	latent := read("patchify_proj.weight")
	f.Hidden, f.Channels = latent[0], latent[1]
	f.Context, f.MLP = read("caption_projection.linear_1.weight")[1], read("transformer_blocks.0.ff.net.0.proj.weight")[0]
	if err != nil {
		return f, err
	}
	c := config{Heads: 32, Theta: theta, Reach: []float64{seconds, across, across}, Cells: []int64{frames, pixels, pixels}}
	if c, err = c.read(file.Metadata); err != nil {
		return f, err
	}
	if f.Heads, f.Causal = c.Heads, c.Causal; f.Heads < 1 || f.Hidden%f.Heads != 0 {
		return f, arch.Malformed("heads", "%d heads do not divide the hidden size %d: the metadata key config must say num_attention_heads", f.Heads, f.Hidden)
	}
	f.Blocks, err = file.Blocks(family, "transformer_blocks.")
	return f, err
}

// config holds the hyper-parameters that shapes do not determine, from the object "transformer" in the metadata
// key "config".
type config struct {
	Heads  int64     `json:"num_attention_heads"`
	Causal bool      `json:"causal_temporal_positioning"`
	Theta  float64   `json:"positional_embedding_theta"`
	Reach  []float64 `json:"positional_embedding_max_pos"`
	Cells  []int64   `json:"vae_scale_factors"`
}

// read returns c, updated from the metadata. It rejects other settings for positions.
func (c config) read(metadata map[string]string) (config, error) {
	usual := fmt.Sprint(c.Theta, c.Reach, c.Cells)
	all := struct {
		Transformer *config `json:"transformer"`
	}{&c}
	if text, ok := metadata["config"]; ok {
		if err := json.Unmarshal([]byte(text), &all); err != nil {
			return c, arch.Malformed("config", "metadata config: %v", err)
		}
	}
	if got := fmt.Sprint(c.Theta, c.Reach, c.Cells); got != usual {
		return c, arch.Unsupported("variant", "a relative of %s whose metadata config has positions of %s: must be %s", title, got, usual)
	}
	return c, nil
}

// Names returns diffusers' names, and the stored shapes of the tables that the graph reads as one row.
func (f Model) Names() arch.Names {
	n := arch.Names{Diffusers: f.diffusers(), Shapes: map[string]tensor.Shape{"scale_shift_table": {2, f.Hidden}}}
	for i := range f.Blocks {
		n.Shapes[fmt.Sprintf("transformer_blocks.%d.scale_shift_table", i)] = tensor.Shape{6, f.Hidden}
	}
	return n
}

// diffusersName returns diffusers' name for a weight (transformer_ltx.py).
func diffusersName(name string) string {
	return strings.NewReplacer("patchify_proj.", "proj_in.", "adaln_single.", "time_embed.", "q_norm.", "norm_q.", "k_norm.", "norm_k.").Replace(name)
}

// diffusers returns the source of every weight in a file with diffusers' names.
func (f Model) diffusers() map[string]arch.Source {
	out := map[string]arch.Source{}
	for name, s := range f.Build(arch.Options{}).Weights() {
		rows := s[0]
		switch {
		case name == "scale_shift_table":
			rows = 2
		case strings.HasSuffix(name, "scale_shift_table"):
			rows = 6
		}
		out[name] = arch.Source{Slices: []arch.Slice{{Tensor: diffusersName(name), Rows: rows}}}
	}
	return out
}
