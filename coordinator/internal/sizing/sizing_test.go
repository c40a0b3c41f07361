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

func model() Model {
	return Model{Graph: flux.Family{}.Published()[0].Params.Build(arch.Options{}), DType: "bf16"}
}

func TestCover(t *testing.T) {
	for _, c := range []struct {
		name       string
		a, b, want Words
	}{
		{"portrait", request(1280, 720, 64), request(720, 1280, 64), request(1280, 720, 64)},
		{"square", request(832, 1216, 64), request(1024, 1024, 64), request(1024, 1024, 64)},
		{"portrait with a longer text", request(1024, 1024, 64), request(832, 1216, 128), request(1024, 1024, 128)},
		{"square with a shorter text", request(832, 1216, 128), request(1024, 1024, 64), request(1024, 1024, 128)},
	} {
		if got := model().Cover(c.a, c.b); !maps.Equal(got, c.want) {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
}

func TestIsOversized(t *testing.T) {
	m, placed := model(), request(1024, 1024, 512)
	if m.IsOversized(placed, request(832, 1216, 64), 0.75) || !m.IsOversized(placed, request(768, 768, 512), 0.75) {
		t.Error("only a much smaller image makes a workload oversized")
	}
}
