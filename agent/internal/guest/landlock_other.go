// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package guest

// CanConfineReads returns false, because only Linux can limit a child's native reads.
func CanConfineReads() bool { return false }
