// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !linux

package cluster

import (
	"net"
	"time"
)

// lostAfter is for clients in networks of their own, which Linux alone has.
func lostAfter(*net.TCPConn, time.Duration) error { return nil }
