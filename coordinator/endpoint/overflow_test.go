// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"errors"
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
