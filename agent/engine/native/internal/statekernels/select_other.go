// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !amd64

package statekernels

import (
	"github.com/distorch/distorch/agent/engine/native/isa"
	"github.com/distorch/distorch/internal/kernels/statecodec"
)

// Select returns the portable kernels, because this architecture has no others.
func Select(isa.ISA) *statecodec.Kernels { return statecodec.Portable() }
