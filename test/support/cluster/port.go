// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"context"
	"fmt"
	"net"
	"sync"
)

// The ports lie below the range from which systems take the ports of outgoing connections.
// Such a connection could otherwise take a port while its process restarts.
//
// A process reserves a block by listening on its first port. The Python and JavaScript tests use the same blocks.
const firstPort, endPort, blockSize = 11_000, 27_000, 250

var ports struct {
	sync.Mutex
	tried  int
	blocks []net.Listener // open until the process ends
}

// FreeAddress returns a loopback address on which nothing listens. No other call or test process gets the same one.
func FreeAddress(ctx context.Context) (string, error) {
	ports.Lock()
	defer ports.Unlock()
	for firstPort+ports.tried < endPort {
		address, startsBlock := fmt.Sprint("127.0.0.1:", firstPort+ports.tried), ports.tried%blockSize == 0
		ports.tried++
		switch l, err := new(net.ListenConfig).Listen(ctx, "tcp", address); {
		case startsBlock && err == nil:
			ports.blocks = append(ports.blocks, l)
		case startsBlock:
			ports.tried += blockSize - 1
		case err == nil:
			return address, l.Close()
		}
	}
	return "", fmt.Errorf("no port from %d to %d is free", firstPort, endPort-1)
}
