// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package awake

// DisableThrottling does nothing, because only Windows slows processes without a visible window.
func DisableThrottling(int) {}
