// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// Architecture is the architecture name in the records of LoRA files.
const Architecture = "lora"

// Tensor is a tensor's entry in a file header.
type Tensor struct {
	Name  string
	DType tensor.DType
	Shape tensor.Shape
}

// Role is the function of a tensor within its layer.
type Role string

// The supported roles:
//   - Up [n,r] and Down [r,k] form the difference Alpha/r·Up·Down.
//   - Diff and DiffBias are differences with the shape of the weight and the bias.
//   - Set replaces a weight regardless of the strength.
//   - Reshape declares a larger weight.
//   - LoHa has two pairs whose products are multiplied element by element.
//   - LoKr has two matrices, or a pair for each. Their Kronecker product is the difference.
//   - Magnitude belongs to DoRA and may accompany any of these.
const (
	Down      Role = "down"
	Up        Role = "up"
	Alpha     Role = "alpha"
	Diff      Role = "diff"
	DiffBias  Role = "diff_b"
	Set       Role = "set"
	Reshape   Role = "reshape"
	Magnitude Role = "dora_scale"
	HadaUp1   Role = "hada_w1_a"
	HadaDown1 Role = "hada_w1_b"
	HadaUp2   Role = "hada_w2_a"
	HadaDown2 Role = "hada_w2_b"
	Kron1     Role = "lokr_w1"
	KronUp1   Role = "lokr_w1_a"
	KronDown1 Role = "lokr_w1_b"
	Kron2     Role = "lokr_w2"
	KronUp2   Role = "lokr_w2_a"
	KronDown2 Role = "lokr_w2_b"

	unreadMagnitude Role = "lora_magnitude_vector" // PEFT's, which ComfyUI does not read
)

// Change holds a file's tensors for one layer.
type Change struct {
	Layer   string // as in the file, its prefix included
	Tensors map[Role]Tensor
	// Kind names the method if it is unsupported, such as "OFT".
	Kind string
	Keys []string // names of all its tensors, sorted
	// own is set if a tensor's name has a non-standard ending.
	own bool
}

// File is a parsed header.
type File struct {
	Changes    []Change // sorted by layer name
	Style      string   // the key style, for display: "kohya", "diffusers", "ComfyUI", "BFL", "client"
	Rank       int64    // the largest rank
	Unassigned []Tensor // tensors with an unknown ending, or that belong to no patch
	// Patches are set instead of Changes for a file that lists them.
	Patches []WeightPatch
	// MetadataScale is the alpha in the file's metadata. It is not applied.
	MetadataScale Scale
}

// Limits on a header. The file reader has already limited its size.
const (
	maxTensors = 100_000
	maxRank    = 1 << 13
)

type ending struct {
	text string
	role Role
	kind string // name of an unsupported method
	own  bool   // non-standard
}

// endings returns the known suffixes of tensor names. If one is a suffix of another, the longer comes first
// (ComfyUI comfy/weight_adapter, comfy/lora.py; lycoris).
func endings() []ending {
	return []ending{
		{text: ".lora_up.weight", role: Up}, {text: ".lora_down.weight", role: Down},
		{text: "_lora.up.weight", role: Up}, {text: "_lora.down.weight", role: Down},
		{text: ".lora_B.default.weight", role: Up}, {text: ".lora_A.default.weight", role: Down},
		{text: ".lora_B.weight", role: Up}, {text: ".lora_A.weight", role: Down},
		{text: ".lora.up.weight", role: Up}, {text: ".lora.down.weight", role: Down},
		{text: ".lora_linear_layer.up.weight", role: Up}, {text: ".lora_linear_layer.down.weight", role: Down},
		{text: ".lora_B.bias", role: DiffBias},
		{text: ".lora_B", role: Up}, {text: ".lora_A", role: Down},
		{text: ".alpha", role: Alpha},
		{text: ".diff_b", role: DiffBias}, {text: ".diff", role: Diff},
		{text: ".b_norm", role: DiffBias}, {text: ".w_norm", role: Diff},
		{text: ".set_weight", role: Set}, {text: ".reshape_weight", role: Reshape},
		{text: ".dora_scale", role: Magnitude},
		{text: ".hada_w1_a", role: HadaUp1}, {text: ".hada_w1_b", role: HadaDown1}, {text: ".hada_w2_a", role: HadaUp2}, {text: ".hada_w2_b", role: HadaDown2},
		{text: ".lokr_w1", role: Kron1}, {text: ".lokr_w1_a", role: KronUp1}, {text: ".lokr_w1_b", role: KronDown1},
		{text: ".lokr_w2", role: Kron2}, {text: ".lokr_w2_a", role: KronUp2}, {text: ".lokr_w2_b", role: KronDown2},
		{text: ".lora_mid.weight", kind: "a convolution's LoRA (lora_mid)"},
		{text: ".hada_t1", kind: "a convolution's LoHa (hada_t1)"}, {text: ".hada_t2", kind: "a convolution's LoHa (hada_t2)"}, {text: ".lokr_t2", kind: "a convolution's LoKr (lokr_t2)"},
		{text: ".lora_magnitude_vector", role: unreadMagnitude}, {text: ".lora_magnitude_vector.weight", role: unreadMagnitude},
		{text: ".a1.weight", kind: "GLoRA"}, {text: ".a2.weight", kind: "GLoRA"}, {text: ".b1.weight", kind: "GLoRA"}, {text: ".b2.weight", kind: "GLoRA"},
		{text: ".oft_blocks", kind: "OFT"}, {text: ".oft_diag", kind: "OFT"}, {text: ".rescale", kind: "OFT"},
	}
}

// HasLoRANames reports whether names belong to a LoRA file: at least one has the suffix of a weight difference.
func HasLoRANames(names []string) bool {
	all := endings()
	return slices.ContainsFunc(names, func(name string) bool {
		_, e := cut(all, name)
		return e.text != "" && e.role != Alpha && e.role != Reshape
	})
}

// cut splits a known suffix off name. e.text is empty if there is none.
func cut(all []ending, name string) (layer string, e ending) {
	// Pairs from XLabs and USO end in a bare "up" and "down".
	for text, role := range map[string]Role{".up.weight": Up, ".down.weight": Down} {
		if layer, ok := strings.CutSuffix(name, text); ok && processor(layer) != "" {
			return layer, ending{text: text, role: role, own: true}
		}
	}
	for _, e := range all {
		if layer, ok := strings.CutSuffix(name, e.text); ok && layer != "" {
			return layer, e
		}
	}
	// PEFT names may end in a user-defined adapter name.
	rest, ok := strings.CutSuffix(name, ".weight")
	at := strings.LastIndexByte(rest, '.')
	if !ok || at < 1 {
		return name, ending{}
	}
	for text, role := range map[string]Role{".lora_A": Down, ".lora_B": Up} {
		if layer, ok := strings.CutSuffix(rest[:at], text); ok && layer != "" {
			return layer, ending{text: name[len(layer):], role: role, own: true}
		}
	}
	return name, ending{}
}

// processor translates an XLabs or USO name such as "block.processor.qkv_lora1" to the layer's name. It returns ""
// for other names (ComfyUI comfy/lora_convert.py).
func processor(layer string) string {
	block, name, ok := strings.Cut(layer, ".processor.")
	if !ok {
		return ""
	}
	to := map[string]string{
		"qkv_lora1": "img_attn.qkv", "proj_lora1": "img_attn.proj",
		"qkv_lora2": "txt_attn.qkv", "proj_lora2": "txt_attn.proj",
		"qkv_lora": "linear1_qkv", "proj_lora": "linear2",
	}[name]
	if to == "" {
		return ""
	}
	return block + "." + to
}

// Parse groups the tensors of a header by the layer that they change. It returns an error if the file is not a
// LoRA.
func Parse(tensors []Tensor) (*File, error) {
	if len(tensors) > maxTensors {
		return nil, fmt.Errorf("%d tensors, at most %d", len(tensors), maxTensors)
	}
	sorted := slices.SortedFunc(slices.Values(tensors), func(a, b Tensor) int { return cmp.Compare(a.Name, b.Name) })
	f := &File{}
	all := endings()
	at := map[string]int{}
	found := false
	for _, t := range sorted {
		layer, e := cut(all, t.Name)
		if e.text == "" {
			f.Unassigned = append(f.Unassigned, t)
			continue
		}
		found = found || e.role != Alpha
		i, ok := at[layer]
		if !ok {
			i = len(f.Changes)
			at[layer] = i
			f.Changes = append(f.Changes, Change{Layer: layer, Tensors: map[Role]Tensor{}})
		}
		c := &f.Changes[i]
		c.Keys, c.own = append(c.Keys, t.Name), c.own || e.own
		switch _, twice := c.Tensors[e.role]; {
		case e.kind != "":
			c.Kind = e.kind
		case twice:
			return nil, fmt.Errorf("layer %s has two tensors for its %s, %s and %s", plaintext.Quote(layer), e.role, plaintext.Quote(c.Tensors[e.role].Name), plaintext.Quote(t.Name))
		default:
			c.Tensors[e.role] = t
		}
		if slices.Contains(ranked(), e.role) && len(t.Shape) > 0 {
			f.Rank = max(f.Rank, t.Shape[0])
		}
	}
	if !found {
		return nil, fmt.Errorf("no tensor has a LoRA key name")
	}
	slices.SortFunc(f.Changes, func(a, b Change) int { return cmp.Compare(a.Layer, b.Layer) })
	f.Style = f.style()
	return f, nil
}

func (f *File) style() string {
	for _, s := range []struct{ prefix, style string }{
		{"lora_unet_", "kohya"}, {"lora_transformer_", "OneTrainer"}, {"lycoris_", "LyCORIS"},
		{"diffusion_model.", "ComfyUI"}, {"model.diffusion_model.", "ComfyUI"},
		{"transformer.", "diffusers"}, {"base_model.model.", "PEFT"},
	} {
		if slices.ContainsFunc(f.Changes, func(c Change) bool { return strings.HasPrefix(c.Layer, s.prefix) }) {
			return s.style
		}
	}
	if slices.ContainsFunc(f.Changes, func(c Change) bool { return strings.Contains(c.Layer, "transformer_blocks.") }) {
		return "diffusers"
	}
	return "BFL"
}

// ranked returns the roles whose number of rows is a rank.
func ranked() []Role { return []Role{Down, HadaDown1, HadaDown2, KronDown1, KronDown2} }
