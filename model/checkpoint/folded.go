// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package checkpoint

import (
	"strings"

	"github.com/distorch/distorch/model/tensor"
)

// unfoldKernels restores the kernels [out,in,t,h,w] of three-dimensional convolutions in a GGUF file. ggml has
// four dimensions, so some writers store them as [out·in,t,h,w]. The length of the layer's bias gives out.
func unfoldKernels(tensors []Tensor) {
	outputs := map[string]int64{}
	for _, t := range tensors {
		if layer, ok := strings.CutSuffix(t.Name, ".bias"); ok && len(t.Shape) == 1 {
			outputs[layer+".weight"] = t.Shape[0]
		}
	}
	for i, t := range tensors {
		// A transposed two-dimensional convolution has its outputs second.
		if out, s := outputs[t.Name], t.Shape; out > 0 && len(s) == 4 && s[0] > out && s[0]%out == 0 && s[1] != out {
			tensors[i].Shape = append(tensor.Shape{out, s[0] / out}, s[1:]...)
		}
	}
}
