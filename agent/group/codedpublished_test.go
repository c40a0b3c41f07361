// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"errors"
	"testing"

	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/codedstate"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/model/tensor"
)

// Every published model that can be rewritten can also be divided at each tile, including its tail.
func TestCodedPublishedModelsDivide(t *testing.T) {
	for _, published := range families.Published() {
		m, err := codedstate.Rewrite(published.Params.Build(arch.Options{}), 3)
		if errors.Is(err, codedstate.ErrUnsupported) {
			continue
		}
		t.Run(published.Name, func(t *testing.T) {
			must(t, err)
			words := sizes{"width": 640, "height": 512}
			if _, isVideo := published.Workload["frames"]; isVideo {
				words["frames"] = 9
			}
			dims, err := m.Request(families.Workload(published.Params, words))
			must(t, err)
			p, err := graph.Specialise(m, dims, tensor.BF16)
			must(t, err)
			cut, err := shares.New(p, 1)
			must(t, err)
			s, err := cut.At(p)
			must(t, err)
			if n := int64(len(s.Tiles())); n < s.Tokens/graph.StateTileRows || n > s.Tokens/graph.StateTileRows+3 {
				t.Errorf("%d tokens form %d tiles", s.Tokens, n)
			}
			tail, err := s.Tail()
			must(t, err)
			for _, own := range s.Tiles().Split(1, 1) {
				_, err = tail.Piece(own)
				must(t, err)
				for run := range min(len(p.Runs), 2) {
					steps, _ := s.Steps(run)
					for _, at := range steps {
						_, err = s.Piece(run, at, 0, own)
						must(t, err)
					}
				}
			}
		})
	}
}
