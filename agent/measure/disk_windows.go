// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package measure

import (
	"os"

	"golang.org/x/sys/windows"
)

const uncachedFlag = windows.O_FILE_FLAG_NO_BUFFERING

// evict reports that reads bypass the file cache, because the file was opened with uncachedFlag.
func evict(*os.File, int64) bool { return true }
