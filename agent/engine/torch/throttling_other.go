// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package torch

// disableThrottling is needed only on Windows.
func disableThrottling(int) {}
