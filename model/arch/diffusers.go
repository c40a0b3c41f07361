// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import "fmt"

// Sources maps a graph's weights to the tensors that hold them under diffusers' names, without a prefix. Every
// Slice has Rows set.
type Sources map[string]Source

// Layer adds a weight and its bias, each as the concatenation of the given parts.
func (s Sources) Layer(name string, parts ...Slice) {
	for _, kind := range []string{".weight", ".bias"} {
		var from Source
		for _, p := range parts {
			p.Tensor += kind
			from.Slices = append(from.Slices, p)
		}
		s[name+kind] = from
	}
}

// Swapped adds the last layer's modulation, whose two halves of d rows are swapped. The graph has the shift before
// the scale, and diffusers has it after the scale.
func (s Sources) Swapped(name, from string, d int64) {
	s.Layer(name, Slice{Tensor: from, First: d, Rows: d}, Slice{Tensor: from, Rows: d})
}

// StreamBlocks returns the sources of FLUX.1's double-stream and single-stream blocks of width d, which several
// families share (ComfyUI comfy/utils.py flux_to_diffusers, diffusers convert_flux_to_diffusers.py).
func StreamBlocks(d, head, mlp, double, single int64) Sources {
	out := Sources{}
	part := func(tensor string, rows int64) Slice { return Slice{Tensor: tensor, Rows: rows} }
	norms := func(name, query, key string) {
		out[name+".query_norm.scale"] = Source{Slices: []Slice{part(query+".weight", head)}}
		out[name+".key_norm.scale"] = Source{Slices: []Slice{part(key+".weight", head)}}
	}
	for i := range double {
		from := fmt.Sprintf("transformer_blocks.%d.", i)
		for _, s := range []struct{ name, mod, q, k, v, queryNorm, keyNorm, proj, mlp string }{
			{"img", "norm1", "to_q", "to_k", "to_v", "norm_q", "norm_k", "to_out.0", "ff"},
			{"txt", "norm1_context", "add_q_proj", "add_k_proj", "add_v_proj", "norm_added_q", "norm_added_k", "to_add_out", "ff_context"},
		} {
			to, attn := fmt.Sprintf("double_blocks.%d.%s", i, s.name), from+"attn."
			out.Layer(to+"_mod.lin", part(from+s.mod+".linear", 6*d))
			out.Layer(to+"_attn.qkv", part(attn+s.q, d), part(attn+s.k, d), part(attn+s.v, d))
			norms(to+"_attn.norm", attn+s.queryNorm, attn+s.keyNorm)
			out.Layer(to+"_attn.proj", part(attn+s.proj, d))
			out.Layer(to+"_mlp.0", part(from+s.mlp+".net.0.proj", mlp))
			out.Layer(to+"_mlp.2", part(from+s.mlp+".net.2", d))
		}
	}
	for i := range single {
		from, to := fmt.Sprintf("single_transformer_blocks.%d.", i), fmt.Sprintf("single_blocks.%d.", i)
		attn := from + "attn."
		out.Layer(to+"modulation.lin", part(from+"norm.linear", 3*d))
		out.Layer(to+"linear1", part(attn+"to_q", d), part(attn+"to_k", d), part(attn+"to_v", d), part(from+"proj_mlp", mlp))
		norms(to+"norm", attn+"norm_q", attn+"norm_k")
		out.Layer(to+"linear2", part(from+"proj_out", d))
	}
	return out
}
