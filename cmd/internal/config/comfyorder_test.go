// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"strings"
	"testing"
)

func TestOrderAndWeightsAreChecked(t *testing.T) {
	for _, c := range []struct{ order, weights, want string }{
		{"fair", "render=3, ::1 = 0.5", ""},
		{"fifo", "", `comfy.order: "fifo": want number or fair`},
		{"number", "render=3", "set comfy.order to fair"},
		{"fair", "render", "want CLIENT=WEIGHT"},
		{"fair", "render=0", "want CLIENT=WEIGHT"},
		{"fair", "render=NaN", "want CLIENT=WEIGHT"},
		{"fair", "a=1,a=2", `client "a" has two weights`},
	} {
		got := ""
		comfy := Comfy{Order: c.order, Weights: strings.FieldsFunc(c.weights, func(r rune) bool { return r == ',' })}
		comfy.checkOrder(func(key string, err error) {
			if err != nil {
				got += key + ": " + err.Error()
			}
		})
		if !strings.Contains(got, c.want) || (got == "") != (c.want == "") {
			t.Errorf("%s, %s: got %q, want %q", c.order, c.weights, got, c.want)
		}
		if weights, _ := comfy.WeightMap(); c.want == "" && (weights["render"] != 3 || weights["::1"] != 0.5) {
			t.Errorf("weights: %v", weights)
		}
	}
}
