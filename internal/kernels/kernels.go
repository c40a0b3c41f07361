// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package kernels names the fused GPU kernels, and the results of trying them on a device.
//
// Engines, agents, the planner and the commands import it. It is pure. The kernels themselves are
// in the PyTorch worker, in agent/engine/torch/worker.
package kernels

import (
	"fmt"
	"maps"
	"slices"
	"strings"
)

// Role is a kind of work for which a kernel can replace the reference arithmetic.
type Role string

// The roles. The first four multiply a linear layer in the format in which its weights are stored.
const (
	Int8       Role = "int8"
	FP8        Role = "fp8"
	MXFP8      Role = "mxfp8"
	NVFP4      Role = "nvfp4"
	Attention  Role = "attention"
	Norm       Role = "norm" // norms, modulation and the rotary embedding
	Dequantise Role = "dequantise"
	State      Role = "state" // the codec of the coded state exchange
)

// Kernel is one implementation of a role.
type Kernel struct {
	Role Role
	Name string
}

// String returns the form that settings and records use, such as "int8=kitchen".
func (k Kernel) String() string { return string(k.Role) + "=" + k.Name }

// Candidates returns all kernels that this version knows.
func Candidates() []Kernel {
	return []Kernel{
		{Int8, "kitchen"},
		{FP8, "torch"},
		{MXFP8, "kitchen"},
		{NVFP4, "kitchen"},
		{Attention, "int8"},
		{Norm, "kitchen"},
		{Dequantise, "triton"},
		{State, "triton"},
	}
}

// Set maps roles to the names of their kernels. A missing role uses the reference arithmetic.
type Set map[Role]string

// Parse reads a set such as "attention=int8,int8=kitchen". The empty text is the empty set.
func Parse(text string) (Set, error) {
	set := Set{}
	if strings.TrimSpace(text) == "" {
		return set, nil
	}
	for item := range strings.SplitSeq(text, ",") {
		role, name, _ := strings.Cut(item, "=")
		k := Kernel{Role(strings.TrimSpace(role)), strings.TrimSpace(name)}
		if !slices.Contains(Candidates(), k) {
			return nil, fmt.Errorf("kernel %q is unknown; choose from %v", item, Candidates())
		}
		if other, ok := set[k.Role]; ok && other != k.Name {
			return nil, fmt.Errorf("%v and %v have the same role; choose one", Kernel{k.Role, other}, k)
		}
		set[k.Role] = k.Name
	}
	return set, nil
}

// Kernels returns the set's kernels, sorted by role.
func (s Set) Kernels() []Kernel {
	var out []Kernel
	for _, role := range slices.Sorted(maps.Keys(s)) {
		out = append(out, Kernel{role, s[role]})
	}
	return out
}

// String returns the text that Parse reads. Equal sets have equal texts.
func (s Set) String() string {
	var items []string
	for _, k := range s.Kernels() {
		items = append(items, k.String())
	}
	return strings.Join(items, ",")
}
