// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package transport

import (
	"net"
	"syscall"
)

// SocketControl keeps the system's defaults.
func SocketControl(_, _ string, _ syscall.RawConn) error { return nil }

// hungUp always returns false on this system. The session of a lost peer ends when the next one starts, or when the
// Host closes.
func hungUp(net.Conn) bool { return false }

// nonBlockingWriter returns nil, so the link's goroutines send all frames.
func nonBlockingWriter(net.Conn) func([]byte) int { return nil }
