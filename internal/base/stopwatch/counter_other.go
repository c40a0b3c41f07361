// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package stopwatch

// readCounter returns zeros, because time.Now is precise on these systems.
func readCounter() (ticks, perSecond int64) { return 0, 0 }
