// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package trial

import (
	_ "embed"
	"math"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/agent/engine/torch/torchtest"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/tensor"
)

//go:embed testdata/faulty.py
var faulty string

// One runner serves all cases, because each start of PyTorch takes seconds.
func TestTrialsOnPyTorch(t *testing.T) {
	e := torchtest.NewPC(t, "linux rtx3090").Engine(torch.Config{Threads: 1, More: []torch.Module{{Name: "faulty", Text: faulty}}})
	r := newRunner(e, "cuda:0")
	defer r.stopWorker()
	run := func(t *testing.T, o Options) []Result {
		t.Helper()
		if o.DTypes == nil {
			o.DTypes = []tensor.DType{tensor.F32}
		}
		if o.Timeout == 0 {
			o.Timeout = 5 * time.Minute
		}
		results, err := r.run(t.Context(), o)
		if err != nil {
			t.Fatal(err)
		}
		return results
	}
	injected := func(names ...string) (out []kernels.Kernel) {
		for _, name := range names {
			out = append(out, kernels.Kernel{Role: kernels.Attention, Name: name})
		}
		return out
	}
	smallest := sizeLadder()[0]

	t.Run("faults", func(t *testing.T) {
		for name, reason := range map[string]string{
			"good": "", "aligned": "",
			"absent":      "this worker has no kernel attention=absent",
			"misaligned":  "rows are not independent",
			"global":      "rows are not independent",
			"wrong":       "output is wrong",
			"nan":         "contains NaN",
			"slow":        "slower than the reference, at 0.50 times",
			"greedy":      "it allocates 33.6 MB of temporary memory",
			"leaky":       "it keeps 104.9 MB",
			"huge":        "too little free memory",
			"huge-ram":    "too little free memory",
			"huge-driver": "too little free memory",
			"fails":       "no kernel image is available",
		} {
			got := run(t, Options{Size: smallest, Kernels: injected(name)})[0]
			if !strings.Contains(got.Reason, reason) || (reason == "") != (got.Reason == "") {
				t.Errorf("%s: the reason is %q, want %q", name, got.Reason, reason)
			}
			if isHuge := strings.HasPrefix(name, "huge"); got.Slower != (name == "slow") || got.Transient != isHuge || got.Pending != isHuge {
				t.Errorf("%s: slower is %v, transient %v and pending %v", name, got.Slower, got.Transient, got.Pending)
			}
		}
	})
	t.Run("measurements", func(t *testing.T) {
		got := run(t, Options{Size: smallest, Kernels: injected("aligned")})[0]
		flops := 4 * float64(got.Size.Tokens*got.Size.Tokens*got.Size.Hidden)
		if got.Library != "aligned-1.0" || got.RowAlignment != 128 || math.Abs(got.Speedup-2) > 0.02 || math.Abs(got.Rate*0.5e-3/flops-1) > 0.01 {
			t.Errorf("got %#v", got)
		}
	})
	t.Run("dequantisation must be exact", func(t *testing.T) {
		got := run(t, Options{Size: smallest, Kernels: []kernels.Kernel{{Role: kernels.Dequantise, Name: "good"}, {Role: kernels.Dequantise, Name: "wrong"}}})
		if weights := 3.0 * 256 * 256; got[0].Reason != "" || math.Abs(got[0].Rate*0.5e-3/weights-1) > 0.01 || !strings.Contains(got[1].Reason, "output is wrong") {
			t.Errorf("got %#v", got)
		}
	})
	t.Run("a smaller size is used when memory is short", func(t *testing.T) {
		got := run(t, Options{Size: sizeLadder()[1], Kernels: injected("large")})[0]
		if got.Reason != "" || got.Size != smallest || !got.Transient {
			t.Errorf("got %#v", got)
		}
	})
	t.Run("candidates", func(t *testing.T) {
		// The stand-in computes on the CPU, so this is also the outcome with a CPU-only PyTorch.
		missing := map[kernels.Role]string{kernels.Attention: "RTX 20", kernels.Dequantise: "Triton needs", kernels.State: "Triton needs", kernels.MXFP8: "mxfp8", kernels.NVFP4: "nvfp4"}
		for _, got := range run(t, Options{Size: smallest}) {
			t.Logf("%v: error %.2g, %s", got.Kernel, got.RelativeError, got.Summary())
			if reason := missing[got.Role]; !strings.Contains(got.Reason, reason) || reason == "" && (got.Speedup == 0 || got.Library == "") {
				t.Errorf("%v: got %#v, want the reason %q", got.Kernel, got, reason)
			}
		}
	})
	t.Run("a crash costs only its kernel", func(t *testing.T) {
		got := run(t, Options{Size: smallest, Kernels: injected("crashes", "good"), DTypes: []tensor.DType{tensor.F32, tensor.F32}})
		for i, reason := range []string{"it crashed its process", "it crashed its process", "", ""} {
			if !strings.HasPrefix(got[i].Reason, reason) || (reason == "") != (got[i].Reason == "") || got[i].Transient {
				t.Errorf("result %d is %#v, want the reason %q", i, got[i], reason)
			}
		}
	})
	t.Run("a kernel that hangs is killed", func(t *testing.T) {
		got := run(t, Options{Size: smallest, Kernels: injected("hangs"), Timeout: 300 * time.Millisecond})[0]
		if !strings.Contains(got.Reason, "did not finish within 300ms") || r.worker != nil {
			t.Errorf("got %#v; the worker is %v", got, r.worker)
		}
	})
}
