// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cluster

import (
	"context"
	"fmt"
	"net"
	"os"
	"sync/atomic"
)

// The ports lie below the range from which systems take the ports of outgoing connections.
// Such a connection could otherwise take a port while its process restarts.
const firstPort, portCount = 10_000, 10_000

// portsTried makes each call try other ports, since a returned port is not in use yet.
var portsTried atomic.Int64

// FreeAddress returns a loopback address on which nothing listens.
func FreeAddress(ctx context.Context) (string, error) {
	var err error
	for range portCount {
		address := fmt.Sprint("127.0.0.1:", firstPort+(int64(os.Getpid())*97+portsTried.Add(1))%portCount)
		var l net.Listener
		if l, err = new(net.ListenConfig).Listen(ctx, "tcp", address); err == nil {
			return address, l.Close()
		}
	}
	return "", fmt.Errorf("find a free port: %w", err)
}
