// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build chaosclock

package main

import "github.com/distorch/distorch/internal/base/wallclock"

var _ = wallclock.Listen() // `make chaos` moves the wall clock
