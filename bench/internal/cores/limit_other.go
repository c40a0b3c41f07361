// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package main

import "errors"

func slowed(float64, ...int) (end func(), err error) {
	return nil, errors.New("a core is slowed by Linux's control groups")
}
