// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package wholefile

import "os"

// Rename is os.Rename. Only on Windows does it have to wait for open files.
func Rename(from, to string) error { return os.Rename(from, to) }

// Open is os.Open. Only on Windows does it have to wait for a rename.
func Open(path string) (*os.File, error) { return os.Open(path) }
