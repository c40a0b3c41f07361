// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package families

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/arch"
)

// Branches returns the usual number of forwards per step of a model: 2 with classifier-free guidance, and
// otherwise 1. It follows the published models with the same hyper-parameters, or else the family. It returns 1 if
// the name of a file marks the model or a LoRA as distilled.
func Branches(p arch.Params, files ...string) int {
	own, err := arch.HyperParameters(p)
	if err != nil || distilled(files) || own["causal"] == "true" { // causal models are distilled too
		return 1
	}
	alike, maximum := 0, 1
	for _, m := range Published() {
		if m.Params.Arch() != p.Arch() {
			continue
		}
		maximum = max(maximum, m.Branches)
		if theirs, err := arch.HyperParameters(m.Params); err == nil && maps.Equal(own, theirs) {
			alike = max(alike, m.Branches)
		}
	}
	return cmp.Or(alike, maximum)
}

func distilled(files []string) bool {
	return slices.ContainsFunc(files, func(file string) bool {
		return slices.ContainsFunc([]string{"turbo", "lightning", "lightx2v", "distill", "schnell", "lcm"}, func(word string) bool {
			return strings.Contains(strings.ToLower(file), word)
		})
	})
}
