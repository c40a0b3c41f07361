// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package lora_test

import (
	"encoding/binary"
	"fmt"
	"maps"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/tensor"
)

// mat is a matrix or, with no columns, a vector.
type mat struct {
	n, k int
	v    []float32
}

func random(seed uint64, n, k int, size float32) mat {
	r := rand.New(rand.NewPCG(seed, 7))
	m := mat{n, k, make([]float32, n*max(k, 1))}
	for i := range m.v {
		m.v[i] = (r.Float32()*2 - 1) * size
	}
	return m
}

func number(v float32) mat { return mat{v: []float32{v}} }

func (m mat) times(o mat) mat {
	out := mat{m.n, o.k, make([]float32, m.n*o.k)}
	for i := range m.n {
		for j := range o.k {
			sum := 0.0
			for r := range m.k {
				sum += float64(m.v[i*m.k+r]) * float64(o.v[r*o.k+j])
			}
			out.v[i*o.k+j] = float32(sum)
		}
	}
	return out
}

func (m mat) rows(first, n int) mat { return mat{n, m.k, m.v[first*m.k:][:n*m.k]} }

func kron(a, b mat) mat {
	out := mat{a.n * b.n, a.k * b.k, make([]float32, a.n*b.n*a.k*b.k)}
	for i := range out.n {
		for j := range out.k {
			out.v[i*out.k+j] = a.v[i/b.n*a.k+j/b.k] * b.v[i%b.n*b.k+j%b.k]
		}
	}
	return out
}

// entry is m as a tensor of a file; shape, where given, is another of as many
// elements.
func (m mat) entry(name string, shape ...int64) safetensors.Data {
	if shape == nil {
		for _, n := range []int{m.n, m.k} {
			if n > 0 {
				shape = append(shape, int64(n))
			}
		}
	}
	raw := make([]byte, 4*len(m.v))
	tensor.PutF32(raw, m.v)
	return safetensors.Data{Entry: safetensors.Entry{Name: name, DType: tensor.F32, Shape: shape}, Bytes: raw}
}

type content map[string]mat

func (c content) file(t *testing.T, more ...safetensors.Data) checkpoint.File {
	for _, name := range slices.Sorted(maps.Keys(c)) {
		more = append(more, c[name].entry(name))
	}
	return written(t, more, nil)
}

const (
	qkv   = "double_blocks.0.img_attn.qkv"
	proj  = "double_blocks.1.txt_attn.proj"
	one   = "single_blocks.1.linear1"
	query = "double_blocks.0.img_attn.norm.query_norm"
)

func flat(layer string) string { return "lora_unet_" + strings.ReplaceAll(layer, ".", "_") }

// weightOf is a weight of the golden checkpoint.
func weightOf(t *testing.T, m opened, name string) mat {
	t.Helper()
	x, ok := m.Lookup(m.Source(name).Slices[0].Tensor)
	if !ok {
		t.Fatalf("no weight %s", name)
	}
	raw := make([]byte, x.Size)
	if err := m.ReadAt(raw, x, 0); err != nil {
		t.Fatal(err)
	}
	out := mat{n: int(x.Shape[0]), k: int(x.Shape[1])}
	out.v = make([]float32, out.n*out.k)
	if err := tensor.ToF32(out.v, raw, x.DType); err != nil {
		t.Fatal(err)
	}
	return out
}

// decomposed is DoRA by its definition: the difference that brings the columns of
// W + d, or the rows by W's lengths, to magnitudes.
func decomposed(w, d, magnitude mat) mat {
	out := mat{w.n, w.k, make([]float32, len(w.v))}
	length := func(i, j int) float64 {
		sum := 0.0
		if magnitude.n == w.n {
			for j := range w.k {
				sum += math.Pow(float64(w.v[i*w.k+j]), 2)
			}
			return math.Sqrt(sum)
		}
		for i := range w.n {
			sum += math.Pow(float64(w.v[i*w.k+j])+float64(d.v[i*w.k+j]), 2)
		}
		return math.Sqrt(sum)
	}
	for i := range w.n {
		for j := range w.k {
			at, m := i*w.k+j, 0.0
			if magnitude.n == w.n {
				m = float64(magnitude.v[i])
			} else {
				m = float64(magnitude.v[j])
			}
			out.v[at] = float32((float64(w.v[at])+float64(d.v[at]))*m/length(i, j) - float64(w.v[at]))
		}
	}
	return out
}

// Whatever people's trainers write gives the weights that plain differences of
// the same size give, merged, and the same output added at run time.
func TestForms(t *testing.T) {
	m := openModel(t, fluxRoot, "dev", "model.safetensors")
	up, down := random(1, 192, 4, .3), random(2, 4, 64, .3)
	pair := up.times(down)
	ups, downs := random(3, 64, 4, .3), random(4, 4, 64, .3)
	wide, norm, bias := random(5, 448, 4, .3), random(6, 32, 0, .5), random(7, 192, 0, .5)
	a, b := random(8, 4, 4, .3), random(9, 48, 16, .3)
	bu, bd := random(10, 48, 2, .5), random(11, 2, 16, .5)
	small := random(12, 16, 16, .3)
	lengthen := func(m mat) mat { // near to what lengths are
		for i := range m.v {
			m.v[i] += 1
		}
		return m
	}
	columns, rows := lengthen(random(13, 1, 64, .3)), lengthen(random(14, 192, 1, .3))
	scaled := func(m mat, by float32) mat {
		m.v = slices.Clone(m.v)
		for i := range m.v {
			m.v[i] *= by
		}
		return m
	}
	had := func(a, b mat) mat {
		a.v = slices.Clone(a.v)
		for i := range a.v {
			a.v[i] *= b.v[i]
		}
		return a
	}
	q := random(15, 64, 4, .3)
	w := weightOf(t, m, qkv+".weight")
	for name, c := range map[string]struct{ got, want content }{
		"kohya":                 {content{flat(qkv) + ".lora_up.weight": up, flat(qkv) + ".lora_down.weight": down, flat(qkv) + ".alpha": number(4)}, content{qkv + ".diff": pair}},
		"trailing underscore":   {content{flat(qkv) + "_.lora_up.weight": up, flat(qkv) + "_.lora_down.weight": down}, content{qkv + ".diff": pair}},
		"prefix of SimpleTuner": {content{"transformer.base_model.model." + qkv + ".lora.up.weight": up, "transformer.base_model.model." + qkv + ".lora.down.weight": down}, content{qkv + ".diff": pair}},
		"prefix model":          {content{"model." + qkv + ".lora_B.weight": up, "model." + qkv + ".lora_A.weight": down}, content{qkv + ".diff": pair}},
		"an adapter's own name": {content{"base_model.model." + qkv + ".lora_B.my_style.weight": up, "base_model.model." + qkv + ".lora_A.my_style.weight": down}, content{qkv + ".diff": pair}},
		"rows of linear1":       {content{"diffusion_model.single_blocks.1.linear1_qkv.lora_up.weight": up, "diffusion_model.single_blocks.1.linear1_qkv.lora_down.weight": down}, content{one + ".lora_up.weight": mat{448, 4, append(slices.Clone(up.v), make([]float32, 256*4)...)}, one + ".lora_down.weight": down}},
		"USO": {content{
			"double_blocks.0.processor.qkv_lora1.up.weight": up, "double_blocks.0.processor.qkv_lora1.down.weight": down,
			"double_blocks.1.processor.proj_lora2.up.weight": ups, "double_blocks.1.processor.proj_lora2.down.weight": downs,
			"single_blocks.1.processor.qkv_lora.up.weight": up, "single_blocks.1.processor.qkv_lora.down.weight": down,
		}, content{
			qkv + ".diff": pair, proj + ".diff": ups.times(downs),
			one + ".lora_up.weight": mat{448, 4, append(slices.Clone(up.v), make([]float32, 256*4)...)}, one + ".lora_down.weight": down,
		}},
		"a norm as scale":         {content{"diffusion_model." + query + ".scale.diff": norm}, content{query + ".scale.diff": norm}},
		"a norm as weight":        {content{"diffusion_model." + query + ".weight.diff": norm}, content{query + ".scale.diff": norm}},
		"a norm under kohya":      {content{flat(query) + ".w_norm": norm}, content{query + ".scale.diff": norm}},
		"a norm replaced":         {content{query + ".set_weight": norm}, content{query + ".scale.set_weight": norm}},
		"Extract and Save Lora":   {content{"diffusion_model." + query + ".diff": norm, "diffusion_model." + qkv + ".diff_b": bias, "diffusion_model." + qkv + ".lora_up.weight": up, "diffusion_model." + qkv + ".lora_down.weight": down}, content{query + ".scale.diff": norm, qkv + ".diff": pair, qkv + ".diff_b": bias}},
		"a pair and a difference": {content{qkv + ".lora_up.weight": wide.rows(0, 192), qkv + ".lora_down.weight": down, qkv + ".diff": pair}, content{qkv + ".diff": pair}},
		"two names of a weight":   {content{flat(qkv) + ".diff": scaled(pair, 3), "diffusion_model." + qkv + ".diff": pair}, content{qkv + ".diff": pair}},
		"LoKr":                    {content{"lycoris_" + strings.ReplaceAll(qkv, ".", "_") + ".lokr_w1": a, "lycoris_" + strings.ReplaceAll(qkv, ".", "_") + ".lokr_w2": b, "lycoris_" + strings.ReplaceAll(qkv, ".", "_") + ".alpha": number(1e9)}, content{qkv + ".diff": kron(a, b)}},
		"LoKr with a pair":        {content{qkv + ".lokr_w1": a, qkv + ".lokr_w2_a": bu, qkv + ".lokr_w2_b": bd, qkv + ".alpha": number(1)}, content{qkv + ".diff": scaled(kron(a, bu.times(bd)), .5)}},
		"LoKr of q, k and a half": {content{
			"transformer.transformer_blocks.0.attn.to_q.lokr_w1": a, "transformer.transformer_blocks.0.attn.to_q.lokr_w2": small,
			"transformer.transformer_blocks.0.attn.to_k.lokr_w1": small, "transformer.transformer_blocks.0.attn.to_k.lokr_w2": a,
			"transformer.norm_out.linear.lokr_w1": random(20, 8, 4, .3), "transformer.norm_out.linear.lokr_w2": small,
		}, content{
			"transformer.transformer_blocks.0.attn.to_q.diff": kron(a, small), "transformer.transformer_blocks.0.attn.to_k.diff": kron(small, a),
			"transformer.norm_out.linear.diff": kron(random(20, 8, 4, .3), small),
		}},
		"LoHa":              {content{qkv + ".hada_w1_a": up, qkv + ".hada_w1_b": down, qkv + ".hada_w2_a": wide.rows(8, 192), qkv + ".hada_w2_b": downs, qkv + ".alpha": number(2)}, content{qkv + ".diff": scaled(had(pair, wide.rows(8, 192).times(downs)), .5)}},
		"LoHa of high rank": {content{proj + ".hada_w1_a": random(21, 64, 9, .3), proj + ".hada_w1_b": random(22, 9, 64, .3), proj + ".hada_w2_a": random(23, 64, 9, .3), proj + ".hada_w2_b": random(24, 9, 64, .3)}, content{proj + ".diff": had(random(21, 64, 9, .3).times(random(22, 9, 64, .3)), random(23, 64, 9, .3).times(random(24, 9, 64, .3)))}},
		"DoRA of columns":   {content{qkv + ".lora_up.weight": up, qkv + ".lora_down.weight": down, qkv + ".alpha": number(2), qkv + ".dora_scale": columns}, content{qkv + ".diff": decomposed(w, scaled(pair, .5), columns)}},
		"DoRA of rows":      {content{qkv + ".lora_up.weight": up, qkv + ".lora_down.weight": down, qkv + ".dora_scale": rows}, content{qkv + ".diff": decomposed(w, pair, rows)}},
		"DoRA of LoKr":      {content{qkv + ".lokr_w1": a, qkv + ".lokr_w2": b, qkv + ".dora_scale": columns}, content{qkv + ".diff": decomposed(w, kron(a, b), columns)}},
		"DoRA of q":         {content{"transformer.transformer_blocks.0.attn.to_q.lora_A.weight": downs, "transformer.transformer_blocks.0.attn.to_q.lora_B.weight": q, "transformer.transformer_blocks.0.attn.to_q.dora_scale": columns}, content{"transformer.transformer_blocks.0.attn.to_q.diff": decomposed(w.rows(0, 64), q.times(downs), columns)}},
	} {
		t.Run(name, func(t *testing.T) { same(t, m, c.got.file(t), c.want.file(t)) })
	}
}

// same holds that two files make the same weights, merged, and that the first
// gives the same output added.
func same(t *testing.T, m opened, got, want checkpoint.File) {
	t.Helper()
	const strength = 0.7
	a, over := overlay(t, m, tensor.F32, []checkpoint.File{got}, lora.Merge, strength)
	b, wanted := overlay(t, m, tensor.F32, []checkpoint.File{want}, lora.Merge, strength)
	names := slices.Sorted(maps.Keys(b.Computed))
	if !slices.Equal(slices.Sorted(maps.Keys(a.Computed)), names) || len(names) == 0 {
		t.Fatalf("%v are changed, want %v", slices.Sorted(maps.Keys(a.Computed)), names)
	}
	for _, w := range names {
		x, _, err := over.Float32s(w)
		if err != nil {
			t.Fatal(err)
		}
		y, _, err := wanted.Float32s(w)
		if err != nil {
			t.Fatal(err)
		}
		if e := off(x, y); e > 1e-6 {
			t.Errorf("merged %s is %.2g off", w, e)
		}
	}
	added, beside := overlay(t, m, tensor.F32, []checkpoint.File{got}, lora.Add, 1)
	merged := forward(t, m, b, wanted, nil)
	if e := off(forward(t, m, added, beside, []float32{strength}), merged); e > 3e-6 {
		t.Errorf("added is %.2g off", e)
	}
	if len(added.Uses[0].Patch.Set) == 0 && off(forward(t, m, added, beside, []float32{0}), merged) < 1e-4 {
		t.Error("at strength 0 the output is the same: nothing is tested")
	}
}

// An alpha may be a number of any kind, and a linear's matrices those of a
// convolution of one pixel.
func TestShapesAndNumbers(t *testing.T) {
	m := openModel(t, fluxRoot, "dev", "model.safetensors")
	up, down := random(1, 192, 4, .3), random(2, 4, 64, .3)
	want := content{qkv + ".lora_up.weight": up, qkv + ".lora_down.weight": down, qkv + ".alpha": number(3)}
	whole := binary.LittleEndian.AppendUint64(nil, 3)
	for d, raw := range map[tensor.DType][]byte{
		tensor.I64: whole, tensor.U64: whole, tensor.I32: whole[:4], tensor.I16: whole[:2], tensor.U8: whole[:1],
		tensor.F64: binary.LittleEndian.AppendUint64(nil, math.Float64bits(3)),
	} {
		alpha := safetensors.Data{Entry: safetensors.Entry{Name: qkv + ".alpha", DType: d, Shape: tensor.Shape{1}}, Bytes: raw}
		same(t, m, written(t, []safetensors.Data{alpha, up.entry(qkv+".lora_up.weight", 192, 4, 1, 1), down.entry(qkv+".lora_down.weight", 4, 64, 1, 1)}, nil), want.file(t))
	}
	for _, bad := range []float32{float32(math.NaN()), float32(math.Inf(1))} {
		f := content{qkv + ".lora_up.weight": up, qkv + ".lora_down.weight": down, qkv + ".alpha": number(bad)}.file(t)
		with, err := lora.Apply(m.base, tensor.F32, []lora.Use{{Name: "bad", Patch: lora.Match(m.base.Graph, m.Params, parse(t, f)), Mode: lora.Add}})
		if err != nil {
			t.Fatal(err)
		}
		if _, err := lora.NewOverlay(m.File, m.Source, with, []checkpoint.File{f}); err == nil || !strings.Contains(err.Error(), qkv+".alpha") {
			t.Errorf("alpha %g: %v", bad, err)
		}
	}
}

// At strength 0 a merged LoRA leaves no trace: not what it replaces, not the
// wider input of a control LoRA.
func TestStrengthZeroLeavesOut(t *testing.T) {
	m := openModel(t, fluxRoot, "dev", "model.safetensors")
	with, _ := overlay(t, m, tensor.BF16, []checkpoint.File{loraFile(t, "bfl-control"), loraFile(t, "native")}, lora.Merge, 0, 0)
	if len(with.Computed) > 0 || with.Suffix != "" || !reflect.DeepEqual(with.Params, m.Params) {
		t.Errorf("made %v, class %q, %+v", slices.Sorted(maps.Keys(with.Computed)), with.Suffix, with.Params)
	}
}

// What another difference of the same weight takes the place of is listed.
func TestLaterCountsAlone(t *testing.T) {
	m := openModel(t, fluxRoot, "dev", "model.safetensors")
	f, err := lora.Parse([]lora.Tensor{
		vec(qkv+".lora_up.weight", 192, 4), vec(qkv+".lora_down.weight", 4, 64), vec(qkv+".diff", 192, 64), vec(qkv+".set_weight", 192, 64),
		vec(proj+".lora_up.weight", 64, 4), vec(proj+".lora_down.weight", 4, 64),
	})
	if err != nil {
		t.Fatal(err)
	}
	p := lora.Match(m.base.Graph, m.Params, f)
	if len(p.Set) != 1 || len(p.Pairs) != 1 || len(p.Full) != 0 || p.Layers != 2 || len(p.Unused) != 2 {
		t.Fatalf("%+v", p)
	}
	for _, n := range p.Unused {
		if text := n.String(); !strings.Contains(text, "counts alone") || !strings.Contains(text, qkv+".set_weight") {
			t.Error(text)
		}
	}
}

// An alpha in the metadata alone is told with the strength that does the same.
func TestAlphaOfMetadata(t *testing.T) {
	m := openModel(t, fluxRoot, "dev", "model.safetensors")
	tensors := []lora.Tensor{vec("transformer."+qkv+".lora_B.weight", 192, 4), vec("transformer."+qkv+".lora_A.weight", 4, 64)}
	for _, c := range []struct {
		metadata map[string]string
		want     []string // "" for no note
	}{
		{map[string]string{"transformer.lora_alpha": "16", "transformer.r": "4"}, []string{"alpha 16", "rank 4", "strength 4 "}},
		{map[string]string{"lora_adapter_metadata": `{"transformer.r": 4, "transformer.lora_alpha": 16, "transformer.use_rslora": true}`}, []string{"alpha 16", "rank 4", "strength 8 "}},
		{map[string]string{"lora_alpha": "2", "r": "4"}, []string{"strength 0.5 "}},
		{map[string]string{"lora_alpha": "4", "r": "4"}, nil},
		{map[string]string{"lora_alpha": "NaN", "r": "4"}, nil},
		{map[string]string{"lora_alpha": "many", "r": "0", "lora_adapter_metadata": "[]"}, nil},
		{map[string]string{"lora_adapter_metadata": `{"r": {"a": 1}, "lora_alpha": null}`}, nil},
	} {
		f, err := lora.Read(tensors, c.metadata)
		if err != nil {
			t.Fatal(err)
		}
		if again := lora.ReadScale(f.MetadataScale.Metadata()); again != f.MetadataScale {
			t.Errorf("%+v is read back as %+v", f.MetadataScale, again)
		}
		p := lora.Match(m.base.Graph, m.Params, f)
		if p.Layers != 1 || (len(p.Unused) == 1) != (c.want != nil) {
			t.Errorf("%v: %v", c.metadata, p.Unused)
			continue
		}
		for _, part := range c.want {
			if !strings.Contains(p.Unused[0].String(), part) {
				t.Errorf("%v: %s lacks %q", c.metadata, p.Unused[0], part)
			}
		}
	}
}

// A file of very many layers, most of which the model does not have, is read
// within a test's patience, and still right.
func TestManyKeys(t *testing.T) {
	m := openModel(t, fluxRoot, "dev", "model.safetensors")
	tensors := []lora.Tensor{vec(qkv+".lora_up.weight", 192, 4), vec(qkv+".lora_down.weight", 4, 64)}
	for i := range 33_000 {
		layer := fmt.Sprintf("lora_unet_blocks_%d_x", i)
		tensors = append(tensors, vec(layer+".lora_up.weight", 2, 2), vec(layer+".lora_down.weight", 2, 2), vec(layer+".alpha"))
	}
	f, err := lora.Parse(tensors)
	if err != nil {
		t.Fatal(err)
	}
	p := lora.Match(m.base.Graph, m.Params, f)
	if p.Layers != 1 || len(p.Pairs) != 1 || len(p.Unused) != 33_000 {
		t.Errorf("%d layers, %d listed", p.Layers, len(p.Unused))
	}
	for i := range 2000 {
		tensors = append(tensors, vec(fmt.Sprint("x", i), 1))
	}
	if _, err := lora.Parse(tensors); err == nil || !strings.Contains(err.Error(), "at most") {
		t.Errorf("too many tensors: %v", err)
	}
}
