// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sizing

import (
	"maps"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/flux"
)

func request(width, height, tokens int64) Words {
	return Words{"width": width, "height": height, "text_tokens": tokens, "batch": 1}
}

func model(byCost bool) Model {
	return Model{Graph: flux.Family{}.Published()[0].Params.Build(arch.Options{}), DType: "bf16", ByCost: byCost}
}

func TestCover(t *testing.T) {
	for _, c := range []struct {
		name       string
		byCost     bool
		a, b, want Words
	}{
		{"portrait", true, request(1280, 720, 64), request(720, 1280, 64), request(1280, 720, 64)},
		{"portrait on older nodes", false, request(1280, 720, 64), request(720, 1280, 64), request(1280, 1280, 64)},
		{"square", true, request(832, 1216, 64), request(1024, 1024, 64), request(1024, 1024, 64)},
		{"portrait with a longer text", true, request(1024, 1024, 64), request(832, 1216, 128), request(1024, 1024, 128)},
		{"square with a shorter text", true, request(832, 1216, 128), request(1024, 1024, 64), request(1024, 1024, 128)},
	} {
		if got := model(c.byCost).Cover(c.a, c.b); !maps.Equal(got, c.want) {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
}

func TestIsOversized(t *testing.T) {
	m, placed := model(true), request(1024, 1024, 512)
	if m.IsOversized(placed, request(832, 1216, 64), 0.75) || !m.IsOversized(placed, request(768, 768, 512), 0.75) {
		t.Error("only a much smaller image makes a workload oversized")
	}
}
