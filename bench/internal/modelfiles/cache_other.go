// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package modelfiles

import "errors"

func dropCache(uintptr) error {
	return errors.New("dropping a file from the page cache is done on Linux alone")
}
