// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package transport

import (
	"net"
	"syscall"
)

// SocketControl leaves sockets as the system makes them.
func SocketControl(_, _ string, _ syscall.RawConn) error { return nil }

// hungUp is not known here: a session whose peer is gone ends with the next one, or the Host.
func hungUp(net.Conn) bool { return false }

// nonBlockingWriter returns nil, so the link's goroutines send all frames.
func nonBlockingWriter(net.Conn) func([]byte) int { return nil }
