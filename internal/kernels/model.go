// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kernels

import (
	"slices"
	"strings"
)

// Model describes the weights of a deployment, as far as the choice of kernels depends on them.
type Model struct {
	// Products lists the roles among Int8, FP8, MXFP8 and NVFP4 that can multiply some of its layers.
	Products []Role
	// UnscaledFP8 is set if the file's fp8 weights have no scales. ComfyUI then dequantises them,
	// unless the user asks for fp8_e4m3fn_fast.
	UnscaledFP8 bool
	// Quantised is set if some weights are stored in a format that must be dequantised.
	Quantised bool
	// PrefersInt8Attention is set if the file asks ComfyUI for 8-bit attention in most blocks.
	PrefersInt8Attention bool
	// CodedState is set if the graph encodes and decodes its hidden state.
	CodedState bool
}

// ModelOf describes a model by the dtypes in which its weights are stored. They have the names of
// package model/tensor, in either case, and may repeat. hasScales reports whether the file has
// scales for its fp8 weights.
func ModelOf(dtypes []string, hasScales bool) Model {
	var m Model
	for _, dtype := range dtypes {
		var role Role
		switch strings.ToUpper(dtype) {
		case "F64", "F32", "F16", "BF16":
			continue
		case "I8_B64", "I8_H16", "I8_H64", "I8_H256", "I4_H16", "I4_H64", "I4_H256",
			"I4S_H16", "I4S_H64", "I4S_H256", "I6S_H16", "I6S_H64", "I6S_H256":
			role = Int8
		case "F8_E4M3":
			role, m.UnscaledFP8 = FP8, !hasScales
		case "F8_MX32":
			role = MXFP8
		case "F4_NV64":
			role = NVFP4
		}
		m.Quantised = true
		if role != "" && !slices.Contains(m.Products, role) {
			m.Products = append(m.Products, role)
		}
	}
	slices.Sort(m.Products)
	return m
}

// Uses reports whether a kernel of the role would have work in the model.
func (m Model) Uses(role Role) bool {
	switch role {
	case Attention, Norm:
		return true
	case Dequantise:
		return m.Quantised
	case State:
		return m.CodedState
	case Int8, FP8, MXFP8, NVFP4:
	}
	return slices.Contains(m.Products, role)
}
