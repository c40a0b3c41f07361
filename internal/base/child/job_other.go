// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package child

// EndWithParent does nothing. A child ends when its pipes to this process close.
func EndWithParent(int) (release func()) { return func() {} }
