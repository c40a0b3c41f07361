// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !unix

package identity

import "io/fs"

// isPodSecret returns false, because pods run on Linux.
func isPodSecret(fs.FileInfo) bool { return false }
