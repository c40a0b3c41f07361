// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/stage/stagetest"
)

// The step-invariant part of Chroma's head is the text's alone, so a member without
// text has nothing to do in that step.
func TestHeadStepThatAMemberDoesNotNeed(t *testing.T) {
	path := filepath.Join("..", "..", "model", "arch", "testdata", "golden", "chroma", "t2i", "model.safetensors")
	c := stagetest.Of(t, path, map[string]int64{"width": 128, "height": 128, "text_tokens": 3, "batch": 1})
	w := newWorldOf(t, c, 2, func(member int, c *group.Config) {
		if member > 0 {
			c.Without = []string{"txt"}
		}
	})
	want, runs := w.request(128, 5)
	for range 2 {
		got, err := w.forward(runs, nil, group.NewLocal(w.members...), 3, 5)
		w.same("without text", want, got, err)
	}
}
