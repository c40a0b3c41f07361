// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ltx2

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/tensor"
)

// Markers returns the linear that computes the audio's modulation tables, under ComfyUI's and diffusers' names.
func (Family) Markers() []string {
	return []string{"audio_adaln_single.linear.weight", "audio_time_embed.linear.weight"}
}

// Claims reports whether that linear exists, which no other family has. It matches a prefix, because a quantised
// layer has other tensors.
func (Family) Claims(own map[string]arch.Tensor) bool {
	return arch.HasPrefix(own, "audio_adaln_single.linear.") || arch.HasPrefix(own, "audio_time_embed.linear.")
}

// Recognise reads the hyper-parameters from shapes and checks every tensor against them. The number of heads comes
// from the metadata if no shape determines it.
func (family Family) Recognise(file arch.File) (*arch.Recognised, error) {
	_, own := file.Tensors["audio_adaln_single.linear.weight"]
	_, theirs := file.Tensors["audio_time_embed.linear.weight"]
	r, f, err := arch.FitNamed(family, file, nil, theirs && !own, func(name string) string { return name }, diffusersName, family.model)
	if err != nil {
		return nil, err
	}
	if err := file.TransformerConfig().Require(f.variant(), map[string]any{
		"image_model": "ltxav", "num_layers": f.Blocks, "rope_type": "split", "frequencies_precision": "float64",
		"causal_temporal_positioning": true, "use_middle_indices_grid": true, "timestep_scale_multiplier": 1000, "av_ca_timestep_scale_multiplier": 1000,
		"positional_embedding_theta": 10000, "positional_embedding_max_pos": []int{20, 2048, 2048}, "audio_positional_embedding_max_pos": []int{20},
		"vae_scale_factors": []int{8, 32, 32}, "cross_attention_adaln": f.TextModulated, "apply_gated_attention": f.Gated,
	}); err != nil {
		return nil, err
	}
	r.Variant = f.variant()
	return r, nil
}

func (f Model) variant() string {
	switch {
	case f.Keyframes:
		return "LTX-2.5"
	case f.TextModulated:
		return "LTX-2.3"
	}
	return title
}

// model reads the hyper-parameters of a file. called translates the graph's tensor names to the file's.
func (family Family) model(file arch.File, called func(string) string) (f Model, err error) {
	extents := file.Extents(family, &err)
	read := func(name string) tensor.Shape { return extents(called(name), 2) }
	has := func(name string) bool { _, ok := file.Tensors[called(name)]; return ok }
	patches := read("patchify_proj.weight")
	f.Hidden, f.Channels, f.AudioHidden = patches[0], patches[1], read("audio_patchify_proj.weight")[0]
	const block = "transformer_blocks.0."
	f.TextModulated, f.Unbiased, f.Keyframes = has(block+"prompt_scale_shift_table"), !has(block+"ff.net.0.proj.bias"), has("keyframes_abs_pos_embedding")
	if has("caption_projection.linear_1.weight") {
		f.Caption = read("caption_projection.linear_1.weight")[1]
	}
	f.Gated = has(block + "attn1.to_gate_logits.weight")
	config := readConfig(file.Metadata)
	if f.Heads, f.AudioHeads = config.Heads, config.AudioHeads; f.Gated {
		f.Heads, f.AudioHeads = read(block + "attn1.to_gate_logits.weight")[0], read(block + "audio_attn1.to_gate_logits.weight")[0]
	}
	if err != nil {
		return f, err
	}
	if f.Hidden%f.Heads != 0 || f.AudioHidden%f.AudioHeads != 0 {
		return f, arch.Malformed("heads", "%d and %d heads do not divide the widths %d and %d: the metadata key config must say num_attention_heads and audio_num_attention_heads", f.Heads, f.AudioHeads, f.Hidden, f.AudioHidden)
	}
	if f.Blocks, err = file.Blocks(family, "transformer_blocks."); err != nil {
		return f, err
	}
	if !has("video_embeddings_connector.transformer_1d_blocks.0.attn1.to_q.weight") {
		return f, nil
	}
	for c, prefix := range map[*Connector]string{&f.Video: "video_embeddings_connector.", &f.Audio: "audio_embeddings_connector."} {
		c.Width = read(prefix + "learnable_registers")[1]
		gate := prefix + "transformer_1d_blocks.0.attn1.to_gate_logits.weight"
		if c.Heads, c.Gated = config.connector(c.Width, c == &f.Audio), has(gate); c.Gated {
			c.Heads = read(gate)[0]
		}
		if err != nil {
			return f, err
		}
		if c.Layers, err = file.Blocks(family, prefix+"transformer_1d_blocks."); err != nil {
			return f, err
		}
	}
	return f, f.whole()
}

// whole runs Check and reports a failure as a malformed file.
func (f Model) whole() error {
	if f.Video.Layers != f.Audio.Layers {
		return arch.Malformed("block-gap", "the text connectors have %d and %d layers, must have as many", f.Video.Layers, f.Audio.Layers)
	}
	if err := f.Check(); err != nil {
		return arch.Malformed("heads", "%s: %v", title, err)
	}
	return nil
}

// config holds the hyper-parameters that shapes do not determine, from the object "transformer" in the metadata
// key "config". Missing values default to those of the published models.
type config struct {
	Heads          int64 `json:"num_attention_heads"`
	AudioHeads     int64 `json:"audio_num_attention_heads"`
	Connector      int64 `json:"connector_num_attention_heads"`
	AudioConnector int64 `json:"audio_connector_num_attention_heads"`
}

func readConfig(metadata map[string]string) config {
	const usual = 32
	all := struct {
		Transformer config `json:"transformer"`
	}{}
	if err := json.Unmarshal([]byte(metadata["config"]), &all); err != nil {
		all.Transformer = config{} // another program uses this key for its own text
	}
	c := all.Transformer
	for _, n := range []*int64{&c.Heads, &c.AudioHeads} {
		if *n < 1 || *n > arch.MaxWidth {
			*n = usual
		}
	}
	return c
}

// connector returns the number of heads of a connector with the given width.
func (c config) connector(width int64, audio bool) int64 {
	const size = 128
	n := c.Connector
	if audio && c.AudioConnector > 0 {
		n = c.AudioConnector
	}
	if n < 1 || width%n != 0 {
		return max(1, width/size)
	}
	return n
}

// Names returns diffusers' names, and the stored shapes of the tables that the graph reads as one row.
func (f Model) Names() arch.Names {
	n := arch.Names{Diffusers: f.diffusers(), Shapes: map[string]tensor.Shape{"scale_shift_table": {2, f.Hidden}, "audio_scale_shift_table": {2, f.AudioHidden}}}
	for i := range f.Blocks {
		block := fmt.Sprintf("transformer_blocks.%d.", i)
		for prefix, width := range map[string]int64{"": f.Hidden, "audio_": f.AudioHidden} {
			n.Shapes[block+prefix+"scale_shift_table"] = tensor.Shape{f.modulations(), width}
			if f.TextModulated {
				n.Shapes[block+prefix+"prompt_scale_shift_table"] = tensor.Shape{2, width}
			}
		}
		n.Shapes[block+"scale_shift_table_a2v_ca_video"] = tensor.Shape{5, f.Hidden}
		n.Shapes[block+"scale_shift_table_a2v_ca_audio"] = tensor.Shape{5, f.AudioHidden}
	}
	return n
}

// diffusersName returns diffusers' name for a weight (transformer_ltx2.py). In diffusers, the connectors are a
// separate model.
func diffusersName(name string) string {
	for _, r := range [][2]string{
		{"audio_patchify_proj", "audio_proj_in"}, {"patchify_proj", "proj_in"},
		{"av_ca_video_scale_shift_adaln_single", "av_cross_attn_video_scale_shift"}, {"av_ca_audio_scale_shift_adaln_single", "av_cross_attn_audio_scale_shift"},
		{"av_ca_a2v_gate_adaln_single", "av_cross_attn_video_a2v_gate"}, {"av_ca_v2a_gate_adaln_single", "av_cross_attn_audio_v2a_gate"},
		{"prompt_adaln_single", "prompt_adaln"}, {"adaln_single", "time_embed"},
		{"scale_shift_table_a2v_ca_video", "video_a2v_cross_attn_scale_shift_table"}, {"scale_shift_table_a2v_ca_audio", "audio_a2v_cross_attn_scale_shift_table"},
		{"q_norm", "norm_q"}, {"k_norm", "norm_k"},
	} {
		if strings.Contains(name, r[0]) {
			return strings.Replace(name, r[0], r[1], 1)
		}
	}
	return name
}

// diffusers returns the source of every weight in a file with diffusers' names.
func (f Model) diffusers() map[string]arch.Source {
	f.Video, f.Audio = Connector{}, Connector{}
	out := map[string]arch.Source{}
	tables := map[string]int64{"scale_shift_table_a2v_ca_video": 5, "scale_shift_table_a2v_ca_audio": 5, "prompt_scale_shift_table": 2, "scale_shift_table": f.modulations()}
	for name, s := range f.Build(arch.Options{}).Weights() {
		rows := s[0]
		for ending, n := range tables {
			switch {
			case !strings.HasSuffix(name, ending) || strings.HasSuffix(name, "prompt_scale_shift_table") && ending == "scale_shift_table":
			case strings.HasPrefix(name, "transformer_blocks."):
				rows = n
			default:
				rows = 2
			}
		}
		out[name] = arch.Source{Slices: []arch.Slice{{Tensor: diffusersName(name), Rows: rows}}}
	}
	return out
}
