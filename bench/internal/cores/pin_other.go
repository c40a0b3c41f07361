// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package cores

// PinTree does nothing outside Linux.
func PinTree(int, int) error { return nil }
