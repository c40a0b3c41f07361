// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package torch

import (
	"os"
	"regexp"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/internal/base/child"
)

// allocatorVariable matches the names of the variables that configure PyTorch's GPU allocator.
var allocatorVariable = regexp.MustCompile(`(?i)^PYTORCH_(CUDA_|HIP_)?ALLOC_CONF$`)

// removeAllocatorBackend returns the options of an allocatorVariable without the choice of a back end.
//
// ComfyUI exports backend:cudaMallocAsync to the programs that it starts. The worker's memory accounting is written
// for PyTorch's native allocator, and must not depend on the program that started the agent.
func removeAllocatorBackend(options string) string {
	isBackend := func(option string) bool {
		key, _, _ := strings.Cut(option, ":")
		return strings.TrimSpace(key) == "backend"
	}
	return strings.Join(slices.DeleteFunc(strings.Split(options, ","), isBackend), ",")
}

// allocatorSettings returns variables that avoid page faults for tensors in RAM. Only Linux reads them.
//
// By default, glibc unmaps a thread's heap as soon as it is empty. The worker computes on threads, so
// every block could fault in all its temporaries again.
func allocatorSettings() []string {
	return []string{
		"MALLOC_ARENA_MAX=1",
		"MALLOC_MMAP_THRESHOLD_=" + strconv.Itoa(32<<20), // glibc's maximum; larger tensors are unmapped when freed
		"MALLOC_TRIM_THRESHOLD_=" + strconv.Itoa(1<<30),  // free heap that stays until worker/heap.py releases it
		"THP_MEM_ALLOC_ENABLE=1",                         // PyTorch asks for huge pages
	}
}

// environment returns the variables of a worker: those of this process, without any that would
// change its Python or that may hold a secret. The worker computes graphs from clients. An allowlist
// is not possible, because drivers and libraries read variables of many names.
func environment(threads int) []string {
	// Most Radeon GPUs have fused attention only with this variable. The user's own value comes later and wins.
	out := append([]string{"TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL=1"}, allocatorSettings()...)
	for _, kv := range os.Environ() {
		name, value, _ := strings.Cut(kv, "=")
		if strings.HasPrefix(name, "PYTHON") || child.MayHoldSecret(name, value) {
			continue
		}
		if allocatorVariable.MatchString(name) {
			if value = removeAllocatorBackend(value); value == "" {
				continue
			}
		}
		out = append(out, name+"="+value)
	}
	n := strconv.Itoa(threads)
	return append(out,
		"OMP_NUM_THREADS="+n, "MKL_NUM_THREADS="+n, "MKL_DYNAMIC=FALSE",
		"MKL_CBWR=AUTO,STRICT",         // the same bits wherever a matrix begins in memory
		"CUDA_DEVICE_ORDER=PCI_BUS_ID", // as the driver's own tools count
		"TORCH_DISABLE_NATIVE_JIT=1",   // PyTorch's own operations would need Triton and a C compiler
	)
}
