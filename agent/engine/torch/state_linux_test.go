// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch_test

import (
	"os/exec"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/enginetest"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
)

// withoutUnfusedCodec hides the unfused codec from programs. To save time, only one width is
// checked at its first use.
const withoutUnfusedCodec = `
import program, state_fused, types, worker
def check_once(self, real=state_fused.FusedCodec.check_once):
    if self.width == 70:
        real(self)
program.state_codec = types.SimpleNamespace(count_tiles=program.state_codec.count_tiles)
state_fused.FusedCodec.check_once, main = check_once, worker.main
`

func TestTritonCodesStatesAsGo(t *testing.T) {
	t.Setenv("TRITON_INTERPRET", "1")
	s := open(t, torchtest.Engine(t, torch.Config{Threads: 1, More: []torch.Module{{Name: "only", Text: withoutUnfusedCodec}}}))
	enginetest.StateCodec(t, map[string]engine.Session{"Triton": withTriton{s}})
}

func TestStateCodecProperties(t *testing.T) {
	t.Setenv("TRITON_CACHE_DIR", t.TempDir())
	if out, err := exec.CommandContext(t.Context(), torchtest.Python(t), "-I", "-B", "testdata/check_state_codec.py").CombinedOutput(); err != nil {
		t.Fatalf("%v\n%s", err, out)
	}
}
