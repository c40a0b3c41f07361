// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !unix

package device

// accessible always returns true, because these systems have no device files.
func accessible(string) bool { return true }
