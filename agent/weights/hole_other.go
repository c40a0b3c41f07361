// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package weights

import "os"

// punchHole reports that this system does not deallocate ranges of a file.
func punchHole(*os.File, int64, int64) bool { return false }
