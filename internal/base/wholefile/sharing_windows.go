// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wholefile

import (
	"errors"
	"fmt"
	"os"
	"slices"

	"golang.org/x/sys/windows"
)

// Rename is os.Rename, retried for 2 s. Windows refuses a rename while either file, or a file in a renamed folder,
// is open. Readers, virus scanners and the search indexer open files briefly.
func Rename(from, to string) error { return retryRename(from, to, sleepInRealTime) }

// Open is os.Open, retried for 2 s. Windows refuses to open a file until the rename that has put it there has returned.
func Open(path string) (*os.File, error) { return retryOpen(path, sleepInRealTime) }

// sleepInRealTime ignores a test's virtual time, because other programs run in real time.
func sleepInRealTime(milliseconds uint32) { windows.SleepEx(milliseconds, false) }

func retryRename(from, to string, sleep func(milliseconds uint32)) error {
	return retry(func() error { return os.Rename(from, to) }, sleep, windows.ERROR_SHARING_VIOLATION, windows.ERROR_ACCESS_DENIED)
}

func retryOpen(path string, sleep func(milliseconds uint32)) (f *os.File, err error) {
	err = retry(func() error {
		f, err = os.Open(path)
		return err
	}, sleep, windows.ERROR_SHARING_VIOLATION)
	return f, err
}

// retry repeats a call with exponential backoff while it fails with one of the codes.
func retry(call func() error, sleep func(milliseconds uint32), codes ...error) error {
	for delay := uint32(1); ; delay *= 2 {
		err := call()
		if !slices.ContainsFunc(codes, func(code error) bool { return errors.Is(err, code) }) {
			return err
		}
		if delay > 1024 {
			return fmt.Errorf("%w (close any program that has it open)", err)
		}
		sleep(delay)
	}
}
