// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import "testing"

func TestDividedStepsMustGainEnough(t *testing.T) {
	den, attic := Use{Device: Device{Node: "den"}}, Use{Device: Device{Node: "attic"}}
	encoder := Option{Uses: []Use{den}}
	alone := Layout{ImageSeconds: 1, options: []Option{encoder, {Uses: []Use{den}}}}
	for name, c := range map[string]struct {
		diffusion Option
		gain      float64
		isChosen  bool
	}{
		"tokens on a saturated link": {Option{Uses: []Use{den, attic}, IsGroup: true}, 1.15, false},
		"tokens on a fast link":      {Option{Uses: []Use{den, attic}, IsGroup: true}, 1.4, true},
		"tokens within one PC":       {Option{Uses: []Use{den, den}, IsGroup: true}, 1.05, true},
		"layers with a small gain":   {Option{Uses: []Use{den, attic}}, 1.05, false},
		"layers":                     {Option{Uses: []Use{den, attic}}, 1.15, true},
		"an equal GPU in another PC": {Option{Uses: []Use{attic}, IsRemote: true}, 1.05, false},
		"a faster GPU in another PC": {Option{Uses: []Use{attic}, IsRemote: true}, 1.15, true},
		"a replica for guidance":     {Option{Uses: []Use{den, attic}, IsReplicated: true}, 1.05, true},
	} {
		divided := Layout{ImageSeconds: 1 / c.gain, options: []Option{encoder, c.diffusion}}
		if got := divided.cost() < alone.cost(); got != c.isChosen {
			t.Errorf("%s: chosen %t, want %t", name, got, c.isChosen)
		}
	}
}
