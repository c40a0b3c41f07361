// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serving

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"time"

	"github.com/distorch/distorch/transport/identity"
)

// loopback is how long n bytes take over TLS from one end to the other, and n
// bytes back.
func loopback(ctx context.Context, n int64) (_ time.Duration, err error) {
	ca, err := identity.NewCA(time.Now())
	if err != nil {
		return 0, err
	}
	creds, err := ca.Issue(identity.Subject{Role: identity.RoleCoordinator, Name: "bench"}, time.Now())
	if err != nil {
		return 0, err
	}
	plain, err := new(net.ListenConfig).Listen(ctx, "tcp", "127.0.0.1:0")
	if err != nil {
		return 0, err
	}
	ln := tls.NewListener(plain, creds.ServerTLS([]string{identity.ALPNBulk}))
	defer ln.Close()
	other := make(chan error, 1)
	go func() {
		conn, err := ln.Accept()
		if err != nil {
			other <- err
			return
		}
		defer conn.Close()
		buf := make([]byte, n)
		for range 2 { // the first time for the connection's buffers
			if _, err = io.ReadFull(conn, buf); err == nil {
				_, err = conn.Write(buf)
			}
		}
		other <- err
	}()
	conn, err := creds.Dial(ctx, plain.Addr().String(), identity.ALPNBulk, identity.Expect{})
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	buf := make([]byte, n)
	var took time.Duration
	for range 2 {
		began := time.Now()
		if _, err = conn.Write(buf); err == nil {
			_, err = io.ReadFull(conn, buf)
		}
		took = time.Since(began)
	}
	return took, errors.Join(err, <-other)
}
