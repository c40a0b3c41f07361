// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package cluster

import (
	"errors"
	"time"

	"github.com/distorch/distorch/model/tensor"
)

var errLinux = errors.New("what another process takes is read on Linux alone")

// HeldMemory is read on Linux alone.
func (*Process) HeldMemory() (tensor.Bytes, error) { return 0, errLinux }

// CPUTime is read on Linux alone.
func (*Process) CPUTime() (time.Duration, error) { return 0, errLinux }

// CPUTimeOf is read on Linux alone.
func CPUTimeOf(int) (time.Duration, error) { return 0, errLinux }
