// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"
	"fmt"
	"math"
	"strings"
	"testing"

	"github.com/distorch/distorch/model/tensor"
)

// The stages answer with their input, so an infinite input stands for an overflow.
func TestOverflowIsAnError(t *testing.T) {
	for name, c := range map[string]struct{ dtype, class, want string }{
		"f16":          {"f16", "torch/2/x/f16/flash", "use the dtype bf16"},
		"bf16 via f16": {"bf16", "torch/2/x/bf16/efficient/via-f16", "node a multiplies in f16"},
		"bf16":         {"bf16", "torch/2/x/bf16/flash", ""},
	} {
		runVirtual(t, name, func(t *testing.T) {
			s, w := newStages(t)
			w.now.Plan = planOf(1, c.class, "a", "b")
			w.now.Plan.Dtype = c.dtype
			must(t, s, w.forward(s, "r", 0))
			f := w.forward(s, "r", 1)
			tensor.PutF32(f.Tensors[0].Data[40:44], []float32{float32(math.Inf(-1))})
			_, err := s.Ask(t.Context(), f)
			if _, isRefused := errors.AsType[*InputError](err); c.want == "" && err != nil || c.want != "" && (!isRefused || !strings.Contains(err.Error(), c.want)) {
				t.Errorf("got %v, want %q", err, c.want)
			}
		})
	}
}

func TestRecordedOverflowIsAnError(t *testing.T) {
	const text = `{"version":1,"files":[%q],"weights":[[0,"w",%[2]q,[2,2]]],"inputs":[[%[2]q,[2,2],[2,1],0]],"ops":[[0,1,0],[0,2,0]],"outputs":[2,3],
		"calls":[{"op":%q,"results":[[[%[2]q,[2,2],[2,1],0],null]]}]}`
	names := map[tensor.DType]string{tensor.F16: "float16", tensor.BF16: "bfloat16", tensor.F32: "float32"}
	for name, c := range map[string]struct {
		op          string
		dtype       tensor.DType
		last        float64
		class, want string
	}{
		"NaN":             {"linear.default", tensor.F16, math.NaN(), "", "dtype bf16 or f32"},
		"infinity":        {"conv2d.default", tensor.F16, math.Inf(1), "", "dtype bf16 or f32"},
		"the largest f16": {"linear.default", tensor.F16, 65504, "", ""},
		"a mask":          {"linear.default", tensor.F16, math.Inf(-1), "", ""},
		"no product":      {"add.Tensor", tensor.F16, math.NaN(), "", ""},
		"bf16":            {"linear.default", tensor.BF16, math.NaN(), "", ""},
		"bf16 via f16":    {"linear.default", tensor.BF16, math.NaN(), viaF16, "node a multiplies in f16"},
		"f32 on that GPU": {"linear.default", tensor.F32, math.NaN(), viaF16, ""},
	} {
		g, err := ParseGraph(fmt.Appendf(nil, text, chain.File, names[c.dtype], c.op))
		a := &Answer{Plan: planOf(1, c.class, "a"), Out: make([]byte, 64+4*c.dtype.Size())}
		if err := errors.Join(err, tensor.PutFloats(a.Out[64:], []float32{3: float32(c.last)}, c.dtype)); err != nil {
			t.Fatal(err)
		}
		if err := checkRecordedOverflow(a, g); (err == nil) != (c.want == "") || !strings.Contains(fmt.Sprint(err), c.want) {
			t.Errorf("%s: got %v, want %q", name, err, c.want)
		}
	}
}
