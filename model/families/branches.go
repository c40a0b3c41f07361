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

// Branches is how many forwards a step of a model commonly takes: 2 where guidance
// compares the text with another one. Published models of its size say so; a model, or a
// LoRA for one, that does without guidance has a name that tells.
func Branches(p arch.Params, files ...string) int {
	own, err := arch.HyperParameters(p)
	if err != nil || distilled(files) || own["causal"] == "true" { // causal models are distilled too
		return 1
	}
	alike, most := 0, 1
	for _, m := range Published() {
		if m.Params.Arch() != p.Arch() {
			continue
		}
		most = max(most, m.Branches)
		if theirs, err := arch.HyperParameters(m.Params); err == nil && maps.Equal(own, theirs) {
			alike = max(alike, m.Branches)
		}
	}
	return cmp.Or(alike, most)
}

func distilled(files []string) bool {
	return slices.ContainsFunc(files, func(file string) bool {
		return slices.ContainsFunc([]string{"turbo", "lightning", "lightx2v", "distill", "schnell", "lcm"}, func(word string) bool {
			return strings.Contains(strings.ToLower(file), word)
		})
	})
}
