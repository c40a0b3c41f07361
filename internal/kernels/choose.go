// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels

import (
	"fmt"
	"slices"
	"strings"
)

// Precision is a deployment's rule for choosing kernels.
type Precision string

// The precisions. The empty Precision means Exact.
const (
	ComfyUI Precision = "comfyui" // the arithmetic that ComfyUI would use for the file on the device
	Exact   Precision = "exact"   // the reference arithmetic
	Fastest Precision = "fastest" // the fastest kernels that passed the trial
)

// SlowNotePrefix begins the note of a plan that would be much faster with the precision ComfyUI.
// The node pack finds the note by it.
const SlowNotePrefix = "precision exact "

// ParsePrecision reads a precision. The empty text is Exact.
func ParsePrecision(text string) (Precision, error) {
	switch p := Precision(text); p {
	case "":
		return Exact, nil
	case ComfyUI, Exact, Fastest:
		return p, nil
	}
	return "", fmt.Errorf("precision %q is unknown; use comfyui, exact or fastest", text)
}

// A forced set may have these values in place of a kernel's name.
const (
	UseReference = "reference" // the role uses the reference arithmetic
	UseFastest   = "fastest"   // the role uses its fastest kernel that passed, if there is one
)

// ParseForced reads the kernels that a user forces, such as "attention=int8,norm=reference". It is
// Parse, but also accepts UseReference and UseFastest for every role.
func ParseForced(text string) (Set, error) {
	set := Set{}
	if strings.TrimSpace(text) == "" {
		return set, nil
	}
	for item := range strings.SplitSeq(text, ",") {
		role, name, _ := strings.Cut(item, "=")
		k := Kernel{Role(strings.TrimSpace(role)), strings.TrimSpace(name)}
		isRule := k.Name == UseReference || k.Name == UseFastest
		if !slices.ContainsFunc(Candidates(), func(c Kernel) bool { return c == k || isRule && c.Role == k.Role }) {
			return nil, fmt.Errorf("kernel %q is unknown; choose from %v, or give a role the value reference or fastest", item, Candidates())
		}
		if other, ok := set[k.Role]; ok && other != k.Name {
			return nil, fmt.Errorf("%v and %v have the same role; choose one", Kernel{k.Role, other}, k)
		}
		set[k.Role] = k.Name
	}
	return set, nil
}

// Device describes a device, as far as the choice of kernels depends on more than its trials.
type Device struct {
	Kind string // cpu, cuda, rocm, xpu or mps
}

// hasNativeKernels reports whether comfy-kitchen has compiled kernels for the device. Its other back
// end consists of PyTorch's operations, so its norms are as fast as the reference's.
func (d Device) hasNativeKernels() bool { return d.Kind == "cuda" || d.Kind == "rocm" }

// Choose returns the kernels that a device runs for a model. The trials are the device's, in the
// deployment's compute dtype. The forced set comes from ParseForced, and overrides the precision.
//
// The result has no role that the model does not use, so that the numerics class names only kernels
// that run. It has a kernel that is forced by name even if the device lacks it: see [Trials.Check].
func Choose(p Precision, forced Set, m Model, d Device, trials Trials) Set {
	set := Set{}
	for _, k := range Candidates() {
		if !m.Uses(k.Role) {
			continue
		}
		name := forced[k.Role]
		switch {
		case name == UseReference:
			name = ""
		case name == UseFastest, name == "" && p == Fastest:
			name = trials.fastest(k.Role, d)
		case name == "" && p == ComfyUI:
			name = likeComfyUI(k.Role, m, d, trials)
		}
		if name != "" {
			set[k.Role] = name
		}
	}
	return set
}

// likeComfyUI returns the kernel that gives ComfyUI's default arithmetic for a role, or "" for the
// reference arithmetic. It follows pick_operations in ComfyUI's comfy/ops.py.
//
// Like ComfyUI, it ignores the kernels' times. Timing noise would otherwise give equal machines, or
// two deployments on one machine, different numerics classes.
func likeComfyUI(role Role, m Model, d Device, trials Trials) string {
	var k Kernel
	switch role {
	case Norm:
		if d.hasNativeKernels() {
			k = Kernel{Norm, "kitchen"}
		}
	case Dequantise, State: // bit-identical to the reference
		k = Kernel{role, "triton"}
	case Attention:
		if m.PrefersInt8Attention { // otherwise it needs a switch or a node
			k = Kernel{Attention, "int8"}
		}
	case Int8:
		k = Kernel{Int8, "kitchen"}
	case FP8:
		if !m.UnscaledFP8 && (d.Kind == "cuda" || d.Kind == "rocm") {
			k = Kernel{FP8, "torch"}
		}
	case MXFP8, NVFP4:
		if d.Kind == "cuda" {
			k = Kernel{role, "kitchen"}
		}
	}
	if t, ok := trials.Find(k); ok && t.isCorrect() {
		return k.Name
	}
	return ""
}

// isCorrect reports whether the kernel passed every check, except perhaps that of its speed.
func (t Trial) isCorrect() bool { return t.Reason == "" || t.Slower }

// fastest returns the name of a role's fastest kernel that passed, or "" if none did. It ignores
// kernels that only a newer agent knows, and norms that could win only by timing noise.
func (ts Trials) fastest(role Role, d Device) string {
	if role == Norm && !d.hasNativeKernels() {
		return ""
	}
	var best Trial
	for _, k := range Candidates() {
		if t, ok := ts.Find(k); ok && k.Role == role && t.Reason == "" && (best.Name == "" || t.Speedup > best.Speedup) {
			best = t
		}
	}
	return best.Name
}

// Check returns an error that names the first kernel of a set that the device cannot run, or nil.
func (ts Trials) Check(s Set) error {
	for _, k := range s.Kernels() {
		t, ok := ts.Find(k)
		if !ok {
			return fmt.Errorf("kernel %v was not tried on it; that needs the PyTorch engine and this version of distorch", k)
		}
		if !t.isCorrect() {
			return fmt.Errorf("kernel %v failed its trial: %s", k, t.Reason)
		}
	}
	return nil
}
