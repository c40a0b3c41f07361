// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package header

import (
	"fmt"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement/planner"
)

// The size in pixels for which causal models are commonly trained.
const (
	CausalWidth  = 832
	CausalHeight = 480
)

// AsCausal returns the causal variant of a file or of a published model, and whether m is causal already.
func AsCausal(m planner.Model, tables Tables) (_ *Model, wasCausal bool, err error) {
	var out Model
	switch m := m.(type) {
	case *Model:
		out = *m
	case *planner.Published:
		out = *FromPublished(m, tables)
	default:
		out.Path = m.Usual().Published
	}
	if out.Params == nil {
		return nil, false, fmt.Errorf("model %s cannot run as a causal model; use one such as wan2.1-causal-1.3b", out.Path)
	}
	if out.Params, err = families.Causal(out.Params); err != nil {
		return nil, false, fmt.Errorf("model %s: %w", out.Path, err)
	}
	wasCausal, out.Graph = out.Graph.HasCaches(), out.Params.Build(arch.Options{})
	return &out, wasCausal, nil
}
