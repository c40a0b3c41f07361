// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !amd64

package peak

import "github.com/distorch/distorch/agent/engine/native/isa"

// Halves says whether the CPU runs 256-bit instructions as two of 128; it has
// none.
func Halves() bool { return false }

func loopOf(isa.ISA) (loop, bool) { return loop{}, false }
