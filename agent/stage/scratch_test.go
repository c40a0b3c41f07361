// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage_test

import (
	"bytes"
	"testing"

	"github.com/distorch/distorch/agent/stage"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/arch/wan"
	"github.com/distorch/distorch/model/causal"
)

// PyTorch pads a product of fewer than four rows, so a short text needs more temporary memory than a longer one.
func TestShorterTextOnPyTorch(t *testing.T) {
	s := opened(t, suite.Engine(t, 0), "cpu")
	m := wan.Model{Channels: 16, Hidden: 64, Heads: 1, MLP: 64, Context: 4096, Blocks: 1}.Build(arch.Options{})
	file := stage.Checkpoint{File: openFile(t, writeRandom(t, m.Weights()))}
	words := func(tokens int64) map[string]int64 {
		return map[string]int64{"width": 32, "height": 32, "frames": 5, "text_tokens": tokens, "batch": 1}
	}
	forward := func(planned, tokens int64) []byte {
		return newVideo(t, loadSplit(t, wholeModel(t, s, m, file, words(planned))), 0, words(tokens)).mustSend(causal.Header{})
	}
	if !bytes.Equal(forward(8, 3), forward(3, 3)) {
		t.Error("the output differs from that of a stage that was planned for the short text")
	}
}
