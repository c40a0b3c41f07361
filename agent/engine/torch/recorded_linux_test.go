// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"testing"

	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/model/tensor"
)

// An RTX 20 multiplies bf16 in f16. On every GPU, the scratch goes to PyTorch's allocator.
func TestRecordedLayerOnRTX20(t *testing.T) {
	s := openDevice(t, torchtest.NewPC(t, "linux rtx2080ti").Engine(torch.Config{Threads: 1}), "cuda:0")
	r := compareRecordedLayer(t, s, layerCase{stored: tensor.I8B64, compute: tensor.BF16, rows: 5, features: 40, columns: 256})
	m, err := s.(torch.KernelSession).Measured(t.Context())
	if arena := r.program.Segment().Arena; err != nil || m.Allocated-m.Fixed >= arena || r.program.Scratch() <= arena {
		t.Errorf("PyTorch holds %+v beside the values, and the scratch is %v: %v", m, r.program.Scratch(), err)
	}
}
