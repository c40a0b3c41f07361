// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

// syncDir does nothing: NTFS journals renames, and Windows cannot sync a directory.
func syncDir(string) error { return nil }
