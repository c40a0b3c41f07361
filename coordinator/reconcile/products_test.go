// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/quantised"
	"github.com/distorch/distorch/model/tensor"
)

// fp8Cluster returns a cluster without nodes, and with FLUX.1 in fp8. The function gives each matrix its product.
func fp8Cluster(product func(weight string) quantised.Product) *cluster {
	m := int8Model()
	m.Products = map[string]quantised.Product{}
	for name, d := range m.Stored {
		if d == tensor.I8H256 {
			m.Stored[name], m.Products[name] = tensor.F8E4M3, product(name)
		}
	}
	c := newCluster()
	c.snapshot.Models = append(c.snapshot.Models, m)
	return c
}

// fp8Node adds a PC with little RAM. Its GPU has so much memory, and may have passed the trial of fp8 products.
func (c *cluster) fp8Node(name string, memory uint64, passed bool) {
	d := &c.cacheNode(name, 3e9, memory).Devices[0]
	d.Kind = "cuda"
	if passed {
		d.Classes = []string{"torch/2/newer/bf16"}
		d.Trials = map[string]kernels.Trials{"bf16": {{Kernel: kernels.Kernel{Role: kernels.FP8, Name: "torch"}, DType: "bf16", Library: "mm", Speedup: 2, Rate: 2e11}}}
	}
}

func (c *cluster) proposeFP8(t *testing.T, precision kernels.Precision) []Stage {
	t.Helper()
	p := Propose(c.snapshot, Spec{Name: "d", ID: "1", Model: "id-flux-int8", Workload: Workload{Dims: words(512)}, Precision: precision, Split: "layers"})
	if p.Err != nil {
		t.Fatal(p.Err)
	}
	return p.Plan.Stages
}

func inCodes(string) quantised.Product { return quantised.InCodes }

func TestWeightsOfAKernelStayCodes(t *testing.T) {
	t.Parallel()
	c := fp8Cluster(inCodes)
	c.fp8Node("a", 16e9, true)
	if s := c.proposeFP8(t, kernels.Exact)[0]; !s.Stored && len(s.Tiers) == 0 {
		t.Errorf("without the kernel, 16 GB must offload blocks or dequantise them for each use: %+v", s)
	}
	s := c.proposeFP8(t, kernels.ComfyUI)[0]
	if s.Kernels != "fp8=torch" || s.Stored || len(s.Tiers) > 0 || s.Forecast.Expand != 0 || s.Forecast.PeakBytes > 14e9 {
		t.Errorf("with the kernel, 12 GB of codes must be resident: %+v", s)
	}
}

func TestPlansFollowTheFilesProducts(t *testing.T) {
	t.Parallel()
	stage := func(product func(string) quantised.Product) Stage {
		c := fp8Cluster(product)
		c.fp8Node("a", 40e9, true)
		return c.proposeFP8(t, kernels.ComfyUI)[0]
	}
	if s := stage(func(string) quantised.Product { return quantised.Unspecified }); s.Kernels != "" {
		t.Errorf("ComfyUI dequantises a plain cast to fp8, and the plan has %q", s.Kernels)
	}
	mixed := stage(func(weight string) quantised.Product {
		if strings.HasSuffix(weight, "linear2.weight") {
			return quantised.FullPrecision
		}
		return quantised.InCodes
	})
	const second = 38 * 3072 * 15360 // bytes that these layers take more in bf16
	if more := float64(mixed.Forecast.PeakBytes - stage(inCodes).Forecast.PeakBytes); more < 0.95*second || more > 1.05*second {
		t.Errorf("full-precision layers take %.0f bytes more, want %d", more, second)
	}
}

func TestFootprintCountsKernelTemporaries(t *testing.T) {
	t.Parallel()
	c := fp8Cluster(inCodes)
	m := &c.snapshot.Models[len(c.snapshot.Models)-1]
	table, err := buildCostTable(&Spec{Workload: Workload{Dims: words(1024)}}, m, "bf16", nil)
	if err != nil {
		t.Fatal(err)
	}
	scratch := func(set kernels.Set) tensor.Bytes {
		f, err := StageFootprint(table.program, m.Stored, StageShape{First: 20, Blocks: 1, Kernels: set, Products: m.Products})
		if err != nil {
			t.Fatal(err)
		}
		return f.Scratch
	}
	const result = 4096 * 21504 * 2 // of a single block's first layer, for the image's tokens
	if more := scratch(kernels.Set{kernels.FP8: "torch"}) - scratch(nil); more < result || more > 2*result {
		t.Errorf("the kernel adds %v of scratch, want one to two times %v", more, tensor.Bytes(result))
	}
}

// One GPU without the kernel must not be planned with the packed sizes of the other.
func TestGPUsWithAndWithoutAKernel(t *testing.T) {
	t.Parallel()
	c := fp8Cluster(inCodes)
	c.fp8Node("a", 1e8, true)
	c.fp8Node("b", 16e9, false)
	if s := c.proposeFP8(t, kernels.ComfyUI)[0]; s.Name != "b" || s.Kernels != "" || !s.Stored || len(s.Tiers) > 0 {
		t.Errorf("b must keep all weights as they are stored: %+v", s)
	}
}
