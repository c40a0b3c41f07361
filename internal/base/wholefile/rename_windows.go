// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wholefile

import (
	"errors"
	"fmt"
	"os"

	"golang.org/x/sys/windows"
)

// Rename is os.Rename, retried for 2 s. Windows refuses a rename while either file, or a file in a renamed folder,
// is open. Readers, virus scanners and the search indexer open files briefly.
func Rename(from, to string) error {
	// Other programs run in real time, so a test's virtual time must not shorten the wait.
	return retryRename(from, to, func(milliseconds uint32) { windows.SleepEx(milliseconds, false) })
}

func retryRename(from, to string, sleep func(milliseconds uint32)) error {
	for delay := uint32(1); ; delay *= 2 {
		err := os.Rename(from, to)
		if !errors.Is(err, windows.ERROR_ACCESS_DENIED) && !errors.Is(err, windows.ERROR_SHARING_VIOLATION) {
			return err
		}
		if delay > 1024 {
			return fmt.Errorf("%w (close any program that has it open)", err)
		}
		sleep(delay)
	}
}
