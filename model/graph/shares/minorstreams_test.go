// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares_test

import (
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// Z-Image pads images to 32 tokens, so a tiny image is as long as a smaller one. It
// must not count as a stream of constant length, as the text does.
func TestLeanOfTinyImages(t *testing.T) {
	for _, p := range families.Published() {
		if p.Name != "z-image" {
			continue
		}
		m := p.Params.Build(arch.Options{})
		dims, err := m.Request(families.Workload(p.Params, map[string]int64{"width": 80, "height": 80}))
		if err != nil {
			t.Fatal(err)
		}
		at, err := graph.Specialise(m, dims, tensor.BF16)
		if err != nil {
			t.Fatal(err)
		}
		c, err := shares.New(at, 4)
		if err != nil {
			t.Fatal(err)
		}
		if lean, err := c.MinorStreams(at); err != nil || lean.Part >= 1 {
			t.Errorf("%v have %g of all tokens: %v", lean.Streams, lean.Part, err)
		}
		return
	}
	t.Fatal("no published model is called z-image")
}
