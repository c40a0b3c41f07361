// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"fmt"
	"maps"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/stage/stagetest"
)

// A member without a stream still computes what that stream's attention needs from it. LTX-2's
// sound attends to the video with weights of its own.
func TestMemberServesAStreamThatItLacks(t *testing.T) {
	for _, model := range []struct {
		folder, stream string
		words          map[string]int64
	}{
		{"ltx2/v23_i2v", "audio.stream", map[string]int64{"frames": 9, "sound_steps": 9}},
		{"z_image/t2i", "txt", nil},
		{"mochi/t2v", "text", map[string]int64{"frames": 1}},
	} {
		t.Run(model.folder, func(t *testing.T) {
			words := map[string]int64{"width": 128, "height": 128, "text_tokens": 3, "batch": 1}
			maps.Copy(words, model.words)
			c := stagetest.Of(t, filepath.Join("..", "..", "model", "arch", "testdata", "golden", model.folder, "model.safetensors"), words)
			for _, heads := range []bool{false, true} {
				w := newWorldOf(t, c, 2, func(member int, c *group.Config) {
					if c.Heads, c.First = heads, []string{model.stream}; member > 0 {
						c.Without = c.First
					}
				})
				w.leaderSplits = true
				want, runs := w.requestOf(words, 5)
				for _, weights := range [][]float64{{1, 3}, {3, 1}} {
					got, err := w.forward(runs, nil, group.NewLocal(w.members...), weights...)
					w.same(fmt.Sprintf("by heads %t, shares %v", heads, weights), want, got, err)
				}
			}
		})
	}
}
