// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"errors"
	"strings"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
)

// wrongProducts makes every product 1 % too large, except the references in float64.
const wrongProducts = `
import torch
import cards

real = torch.addmm
torch.addmm = lambda *args, **kwargs: real(*args, **kwargs).mul_(1 if args[0].dtype == torch.float64 else 1.01)
main = cards.main
`

func TestGPUWithWrongProductsDoesNotOpen(t *testing.T) {
	e := torchtest.Cards(t, torch.Config{Threads: 1, More: []torch.Module{{Name: "wrong", Text: wrongProducts}}})
	const want = "a matrix product in float32 differs from the exact result by 1.0 %"
	for _, id := range []engine.DeviceID{torchtest.Arc, torchtest.MPS} {
		if _, err := e.Open(t.Context(), id); !errors.Is(err, engine.ErrWrongResults) || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v, want %q", id, err, want)
		}
	}
}
