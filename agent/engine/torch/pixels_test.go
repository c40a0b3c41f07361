// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"testing"

	"github.com/distorch/distorch/agent/engine/enginetest"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
)

func TestConvolutionInStripsOnPyTorch(t *testing.T) {
	enginetest.LargeConvolutions(t, open(t, torchtest.Engine(t, torch.Config{Threads: 1})))
}
