// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package main

import (
	"github.com/distorch/distorch/agent/engine/native"
	"github.com/distorch/distorch/bench/cluster"
)

// pinned: only Linux lets a program choose cores.
func pinned() (func(native.Queue), string, error) {
	return func(native.Queue) {}, "cores as the system chooses", nil
}

// pin: only Linux lets a program choose cores.
func pin(*cluster.Cluster, ...string) (string, error) { return "cores as the system chooses", nil }

func pinnedTo(int) (func(native.Queue), error) { return nil, nil } //nolint:nilnil // threads run where the system has them

func pinTree(int, int) error { return nil }
