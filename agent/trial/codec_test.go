// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package trial

import (
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

// injectedCodecs replaces Triton by the unfused codec, to which the kernel "wrong" adds its number of rows.
const injectedCodecs = `
import kernels, state_codec, state_fused, worker
class Wrong(state_codec.Codec):
    def decode(self, codes, copy, out):
        super().decode(codes, copy, out)
        out += out.shape[1] / 1000
for name in ("good", "wrong"):
    kernels.register("state", name)(lambda device, name=name: kernels.Kernel(name, 1))
state_fused.FusedCodec = lambda *args: (Wrong if args[3].library == "wrong" else state_codec.Codec)(*args[:3])
main = worker.main
`

func TestStateCodecOnPyTorch(t *testing.T) {
	r := newRunner(torchtest.Engine(t, torch.Config{Threads: 1, More: []torch.Module{{Name: "injected", Text: injectedCodecs}}}), "cpu")
	defer r.stopWorker()
	for name, isGood := range map[string]bool{"good": true, "wrong": false} {
		k, size := kernels.Kernel{Role: kernels.State, Name: name}, sizeLadder()[0]
		results, err := r.run(t.Context(), Options{Size: size, DTypes: []tensor.DType{tensor.BF16}, Kernels: []kernels.Kernel{k}, Timeout: 5 * time.Minute})
		if err != nil {
			t.Fatal(err)
		}
		if got := results[0]; (got.Reason == "" || got.Slower) != isGood || (got.RelativeError == 0) != isGood {
			t.Errorf("the trial of %v gave %#v", k, got)
		}
		got, err := MeasureCodec(t.Context(), r.session, &k, tensor.BF16, size)
		if err != nil || (got.RelativeError == 0) != isGood || got.SharesAreEqual != isGood {
			t.Errorf("measuring %v gave %+v, %v", k, got, err)
		}
	}
}
