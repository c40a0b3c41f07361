// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deploy

import (
	"fmt"

	"github.com/distorch/distorch/cmd/internal/cli/deployspec"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// FlagsOf returns the flags that recreate a deployment, except for its model and LoRAs. A switch has no value.
func FlagsOf(spec *pb.DeploymentSpec) (flags [][2]string) {
	add := func(flag, value string) {
		if value != "" {
			flags = append(flags, [2]string{flag, value})
		}
	}
	bytes := func(flag string, n uint64, unit string) {
		if n > 0 {
			add(flag, fmt.Sprint(n)+unit)
		}
	}
	add("workload", deployspec.FormatWorkload(spec.GetWorkload().GetDims()))
	add("dtype", spec.GetDtype())
	for _, p := range newSpecView(spec).Pins {
		add("pin", p)
	}
	for _, x := range spec.GetExcludes() {
		add("exclude", x)
	}
	add("allocation", spec.GetAllocation())
	add("compat", spec.GetCompat())
	bytes("virtual-vram", spec.GetVirtualVramBytes(), "")
	if fit := spec.GetFit(); fit != string(placement.FitFallback) {
		add("fit", fit)
	}
	bytes("reserve", spec.GetReserveBytes(), "B")
	add("storage", spec.GetStorage())
	add("compute", spec.GetCompute())
	add("precision", spec.GetPrecision())
	add("kernels", spec.GetKernels())
	add("split", spec.GetSplit())
	add("kv", spec.GetKv())
	if bits := spec.GetStateBits(); bits > 0 {
		add("state-bits", fmt.Sprint(bits))
	}
	if spec.GetCausal() {
		flags = append(flags, [2]string{"causal", ""})
	}
	add("objective", spec.GetObjective())
	add("numerics", spec.GetNumerics())
	return flags
}
