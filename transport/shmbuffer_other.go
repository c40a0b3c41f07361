// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package transport

import (
	"context"
	"errors"
)

// localShmDomain returns zero, because processes on this system share no memory and use the network.
func localShmDomain() (id [16]byte) { return id }

var errNoSharedMemory = errors.New("processes share no memory on this system")

// shmServer passes each shared-memory buffer of a Host to the peer that it is meant for.
type shmServer struct{}

func newShmServer() (*shmServer, error) { return nil, errNoSharedMemory }

func (*shmServer) run(context.Context) {}

func (*shmServer) accessFor(NodeID) shmPeer { return shmPeer{} }

// shareArea lets a peer map an area until the area is freed.
func (*shmServer) shareArea(*area, NodeID) uint32 { return 0 }

// newBuffer creates a shared-memory buffer for a peer. The kernel's file seals leave this process's mapping as
// the only writable one.
func (*shmServer) newBuffer(NodeID) (*shmBuffer, error) { return nil, errNoSharedMemory }

// mapFile maps a peer's shared-memory buffer or area, which must have at least the given number of bytes.
func (shmPeer) mapFile(uint32, int64) ([]byte, func(), error) { return nil, nil, errNoSharedMemory }
