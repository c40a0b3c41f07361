// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quantised

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/tensor"
)

// foreign finds weights in the formats of other programs, by the tensors that
// stand beside them there, refuses them by name and hides the rest.
func (r *reader) foreign() {
	refuse := func(weight, what string) {
		if t, ok := r.tensors[weight]; ok {
			r.out.Weights[weight] = &Weight{Tensor: t, Form: Form{Refused: foreign("tensor %s is quantised as %s, which this build does not read", plaintext.Quote(weight), what)}}
		}
	}
	for name := range r.tensors {
		if weight, state, ok := strings.Cut(name, ".quant_state.bitsandbytes__"); ok {
			refuse(weight, strings.ToUpper(state)+" of bitsandbytes")
			for _, beside := range []string{".absmax", ".quant_map", ".nested_absmax", ".nested_quant_map"} {
				r.hide(weight + beside)
			}
			r.hide(name)
		}
		if weight, ok := strings.CutSuffix(name, ".absmax"); ok && r.out.Weights[weight] == nil {
			refuse(weight, "4 bits of bitsandbytes")
		}
		if layer, ok := strings.CutSuffix(name, ".SCB"); ok {
			refuse(layer+".weight", "INT8 of bitsandbytes")
			r.hide(name)
		}
		if layer, ok := strings.CutSuffix(name, ".qweight"); ok {
			what := "GPTQ or AWQ"
			if _, svd := r.tensors[layer+".wscales"]; svd {
				what = "SVDQuant (Nunchaku)"
			}
			refuse(name, what)
		}
		for suffix, what := range codesElsewhere() {
			if strings.HasSuffix(name, suffix) {
				refuse(name, what)
			}
		}
	}
}

// codesElsewhere are the endings under which programs keep the codes of a weight
// that has no tensor of its own name.
func codesElsewhere() map[string]string {
	return map[string]string{".weight._data": "codes of Quanto", ".weight._data._data": "codes of Quanto", "._weight_qdata": "codes of torchao", ".W_q": "codes of HQQ"}
}

// unscaled refuses weights of eight bits that would be read without the scale that
// stands beside them under a name of another program: SDNQ's, ModelOpt's and that
// of scales in blocks.
func (r *reader) unscaled(tensors []Tensor) {
	eight := []tensor.DType{tensor.F8E4M3, tensor.F8E5M2, tensor.I8, tensor.U8}
	for _, t := range tensors {
		parts := strings.Split(t.Name, ".")
		if last := parts[len(parts)-1]; !strings.Contains(last, "scale") || serving(last) {
			continue
		}
		for inside := 1; inside <= 2 && inside < len(parts); inside++ {
			own := parts[len(parts)-inside:]
			weight, ok := r.tensors[strings.Join(parts[:len(parts)-inside], ".")+".weight"]
			if !ok || !slices.Contains(eight, weight.DType) || strings.HasPrefix(own[0], "input") || strings.HasPrefix(own[0], "output") {
				continue
			}
			if w := r.out.Weights[weight.Name]; w == nil || !w.IsComputed() && w.Scale == 0 && w.Refused == nil {
				r.out.Weights[weight.Name] = &Weight{Tensor: weight, Form: Form{Refused: foreign("tensor %s is %v with the scale %s, which this build does not read", plaintext.Quote(weight.Name), weight.DType, plaintext.Quote(t.Name))}}
			}
		}
	}
}

func (r *reader) hide(name string) {
	if _, ok := r.tensors[name]; ok {
		r.out.Hidden[name] = true
	}
}
