// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package verify

import (
	"slices"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/linear"
)

// kernelTolerance returns the relative error that the layout's kernels may cause in a model, or 0 if
// none of them changes its values. The cases were recorded without rounding activations to few bits.
func (l Layout) kernelTolerance(m *graph.Model, f linear.File) (tolerance float64) {
	byRole := map[kernels.Role]float64{
		kernels.Norm: 0.02, kernels.Attention: 0.05, kernels.Int8: 0.05, kernels.FP8: 0.15, kernels.MXFP8: 0.15, kernels.NVFP4: 0.4,
	}
	set, _ := kernels.Parse(l.Kernels) // Loading a stage reports the error.
	for role := range set {
		if f.Model(m).Uses(role) {
			tolerance = max(tolerance, byRole[role])
		}
	}
	return tolerance
}

// multipliesCodes reports whether the layout multiplies some layers of a model in their stored format,
// as ComfyUI does.
func (l Layout) multipliesCodes(m *graph.Model, f linear.File) bool {
	set, _ := kernels.Parse(l.Kernels) // Loading a stage reports the error.
	return slices.ContainsFunc(f.Model(m).Products, func(r kernels.Role) bool { return set[r] != "" || l.Int8 && r == kernels.Int8 })
}
