// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package cores

import "errors"

// Limit fails outside Linux.
func Limit(float64, ...int) (end func(), err error) {
	return nil, errors.New("a core is slowed by Linux's control groups")
}
