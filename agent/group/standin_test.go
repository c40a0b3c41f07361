// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package group_test

import (
	"bytes"
	"errors"
	"path/filepath"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/agent/group"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/agent/stage/stagetest"
)

// GPUs that fail the batch-invariance check cannot promise one device's output, but repeat their own with fixed shares.
func TestGPUsWithoutBatchInvarianceOnPyTorch(t *testing.T) {
	e := torchtest.NewPC(t, "linux rtx3090 rtx3060 batch_invariant=0").Engine(torch.Config{Threads: 1})
	var sessions []engine.Session
	for _, id := range []engine.DeviceID{"cuda:0", "cuda:1"} {
		s, err := e.Open(t.Context(), id)
		must(t, err)
		t.Cleanup(func() { _ = s.Close() })
		sessions = append(sessions, s)
	}
	strict := group.Config{Stage: stagetest.Demo(t, filepath.Join("..", "..")), Alike: []float64{3, 1}}
	strict.Stage.Session = sessions[0]
	_, err := group.Load(t.Context(), strict)
	if _, hasFailed := errors.AsType[*rowtest.UnlikeError](err); !hasFailed {
		t.Fatalf("the check returned %v", err)
	}
	w := newWorld(t, 2, func(member int, c *group.Config) { c.Stage.Session, c.Chunks = sessions[member], 1 })
	_, runs := w.request(64, 1)
	conditioning, err := sessions[0].HostBuffer(w.conditioning.Bytes())
	must(t, err)
	t.Cleanup(conditioning.Free)
	copy(conditioning.Host(), w.conditioning.Host())
	w.conditioning = conditioning
	first, err := w.forward(runs, nil, group.NewLocal(w.members...), 3, 1)
	must(t, err)
	again, err := w.forward(runs, nil, group.NewLocal(w.members...), 3, 1)
	w.same("with the same shares", first, again, err)
	other, err := w.forward(runs, nil, group.NewLocal(w.members...), 1, 1)
	if must(t, err); bytes.Equal(first, other) {
		t.Error("other shares give the same output")
	}
}
