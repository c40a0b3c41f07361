// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux && !windows

package measure

import "os"

const uncachedFlag = 0

// evict reports that reads may come from the file cache.
func evict(*os.File, int64) bool { return false }
