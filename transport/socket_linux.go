// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package transport

import (
	"net"
	"syscall"

	"golang.org/x/sys/unix"
)

// SocketControl sets cubic congestion control on a TCP socket, for net.Dialer
// and net.ListenConfig (accepted sockets inherit it): systems whose default is
// BBR lose a quarter of the throughput between machines of one network. Where
// the kernel does not offer cubic the socket keeps its default.
func SocketControl(_, _ string, c syscall.RawConn) error {
	return c.Control(func(fd uintptr) {
		_ = unix.SetsockoptString(int(fd), unix.IPPROTO_TCP, unix.TCP_CONGESTION, "cubic")
	})
}

// hungUp reports whether the peer has closed a connection or its machine is lost, even if unread data remains.
func hungUp(c net.Conn) (gone bool) {
	s, ok := c.(syscall.Conn)
	if !ok {
		return false
	}
	raw, err := s.SyscallConn()
	if err != nil {
		return true // this end has closed it
	}
	err = raw.Control(func(fd uintptr) {
		polled := []unix.PollFd{{Fd: int32(fd), Events: unix.POLLRDHUP}}
		n, err := unix.Poll(polled, 0)
		gone = err == nil && n > 0
	})
	return gone || err != nil
}

// nonBlockingWriter returns a function that writes as many bytes as c takes at once, and returns
// their number. It leaves errors to the next ordinary write. The result is nil if c is no TCP socket.
func nonBlockingWriter(c net.Conn) func([]byte) int {
	socket, ok := c.(*net.TCPConn)
	if !ok {
		return nil
	}
	raw, err := socket.SyscallConn()
	if err != nil {
		return nil
	}
	return func(p []byte) (n int) {
		_ = raw.Write(func(fd uintptr) bool {
			n, _ = unix.Write(int(fd), p)
			return true
		})
		return max(n, 0)
	}
}
