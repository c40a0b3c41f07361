// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux && !darwin && !windows

package procstat

import "errors"

// Read returns errors.ErrUnsupported.
func Read(int) (Stat, error) { return Stat{}, errors.ErrUnsupported }
