// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package transport

func newArea(int) (*area, error) { return nil, errNoSharedMemory }

func (*area) end() {}

func (*area) promoteToHugePages(uint64, int) {}
