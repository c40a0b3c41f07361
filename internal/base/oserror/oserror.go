// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package oserror recognises the operating system's error codes on every platform.
//
// On Windows, constants such as syscall.ECONNREFUSED are numbers that Go invents and no system call returns.
// errors.Is therefore compiles there, but never matches. Any package may import this one.
package oserror

import (
	"errors"
	"slices"
	"syscall"
)

// Is reports whether err wraps one of the POSIX codes, or this system's equivalent of one.
func Is(err error, codes ...syscall.Errno) bool {
	matches := func(code syscall.Errno) bool { return errors.Is(err, code) }
	return slices.ContainsFunc(codes, func(code syscall.Errno) bool {
		return matches(code) || slices.ContainsFunc(equivalents[code], matches)
	})
}
