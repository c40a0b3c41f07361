// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux && !darwin && !windows

package diskspace

func read(string) (free, total int64, err error) { return 0, 0, nil }
