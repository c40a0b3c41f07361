// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"slices"
	"strings"
	"testing"
)

func TestWorkerHasTheNativeAllocator(t *testing.T) {
	for _, name := range []string{"PYTORCH_CUDA_ALLOC_CONF", "PYTORCH_ALLOC_CONF", "PYTORCH_HIP_ALLOC_CONF"} {
		for inherited, want := range map[string][]string{
			"backend:cudaMallocAsync":                                nil,
			"expandable_segments:True,backend:cudaMallocAsync":       {name + "=expandable_segments:True"},
			" backend : native,roundup_power2_divisions:[256:1,>:8]": {name + "=roundup_power2_divisions:[256:1,>:8]"},
		} {
			t.Setenv(name, inherited)
			got := slices.DeleteFunc(environment(1), func(v string) bool { return !strings.HasPrefix(v, name+"=") })
			if !slices.Equal(got, want) {
				t.Errorf("%s=%s gives the worker %q, want %q", name, inherited, got, want)
			}
		}
	}
}

func TestWorkerCompilesNoNativeOperations(t *testing.T) {
	t.Setenv("TORCH_DISABLE_NATIVE_JIT", "0")
	all := environment(1)
	if slices.Index(all, "TORCH_DISABLE_NATIVE_JIT=1") < slices.Index(all, "TORCH_DISABLE_NATIVE_JIT=0") {
		t.Error("the worker's last value of TORCH_DISABLE_NATIVE_JIT is not 1")
	}
}
