// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package cores

import (
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/internal/testing/cluster"
)

// PinQueues does nothing outside Linux.
func PinQueues() (func(native.Queue), string, error) {
	return func(native.Queue) {}, "cores as the system chooses", nil
}

// Pin does nothing outside Linux.
func Pin(*cluster.Cluster, ...string) (string, error) { return "cores as the system chooses", nil }

// PinDevice does nothing outside Linux.
func PinDevice(int) (func(native.Queue), error) { return nil, nil } //nolint:nilnil // threads run where the system has them

// PinTree does nothing outside Linux.
func PinTree(int, int) error { return nil }
