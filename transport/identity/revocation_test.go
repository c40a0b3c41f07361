// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"slices"
	"testing"
	"time"
)

// A removed member is refused in both directions, and its connections are closed.
func TestRefuse(t *testing.T) {
	ca := newTestCA(t)
	server, gone, other := issue(t, ca, RoleAgent, "server"), issue(t, ca, RoleAgent, "gone"), issue(t, ca, RoleAgent, "other")
	mux, err := NewMux(MuxConfig{Listener: listen(t), TLS: server.ServerTLS([]string{ALPNGossip}), Credentials: server})
	if err != nil {
		t.Fatal(err)
	}
	ln, err := mux.Listen(ALPNGossip)
	if err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- mux.Run(ctx) }()
	t.Cleanup(func() {
		cancel()
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	address := mux.Addr().String()
	// open connects and returns both ends.
	open := func(c *Credentials) (client, accepted net.Conn) {
		t.Helper()
		client, err := c.Dial(ctx, address, ALPNGossip, Expect{})
		if err != nil {
			t.Fatal(err)
		}
		if accepted, err = ln.Accept(); err != nil {
			t.Fatal(err)
		}
		return client, accepted
	}
	from, at := open(gone)
	stays, there := open(other)
	server.Refuse([]string{gone.Self().ID})
	if _, err := from.Read(make([]byte, 1)); err == nil {
		t.Error("the removed member's connection is open")
	}
	if _, err := there.Write([]byte{7}); err != nil {
		t.Errorf("another's was closed: %v", err)
	}
	b := make([]byte, 1)
	if _, err := stays.Read(b); err != nil || b[0] != 7 {
		t.Errorf("another's was closed: %v", err)
	}
	if c, err := gone.Dial(ctx, address, ALPNGossip, Expect{}); err == nil { // the server's refusal arrives after the client's handshake has ended
		if _, err := c.Read(b); err == nil {
			t.Error("the removed member connects again")
		}
	}
	other.Refuse([]string{server.Self().ID})
	if _, err := stays.Read(b); err == nil {
		t.Error("a connection to a removed member is open")
	}
	if _, err := other.Dial(ctx, address, ALPNGossip, Expect{}); !errors.Is(err, ErrRemoved) {
		t.Errorf("a removed member is called: %v", err)
	}
	server.Refuse(nil)
	_, again := open(gone)
	for _, c := range []net.Conn{at, there, again} {
		if t, ok := c.(*tls.Conn); ok {
			_ = t.NetConn().Close()
		}
	}
}

// The connections of gRPC clients are closed too, although gRPC wraps them in its own types.
func TestRefuseCalled(t *testing.T) {
	ca := newTestCA(t)
	server, client := issue(t, ca, RoleAgent, "server"), issue(t, ca, RoleAgent, "client")
	ln := tls.NewListener(listen(t), server.ServerTLS([]string{ALPNControl}))
	t.Cleanup(func() { _ = ln.Close() })
	go func() {
		for {
			conn, err := ln.Accept()
			if err != nil {
				return
			}
			go func() {
				_, _ = conn.Read(make([]byte, 1)) // completes the handshake, and waits for the other end to close
				_ = conn.Close()
			}()
		}
	}()
	call := func() (net.Conn, error) {
		raw, err := (&net.Dialer{}).DialContext(t.Context(), "tcp", ln.Addr().String())
		if err != nil {
			t.Fatal(err)
		}
		conn, _, err := client.ClientCredentials(Expect{}).ClientHandshake(t.Context(), serverName, raw)
		return conn, err
	}
	conn, err := call()
	if err != nil {
		t.Fatal(err)
	}
	client.Refuse([]string{server.Self().ID})
	if err := conn.SetReadDeadline(time.Now().Add(10 * time.Second)); err == nil {
		if _, err = conn.Read(make([]byte, 1)); !errors.Is(err, net.ErrClosed) {
			t.Errorf("the connection to a removed member is open: %v", err)
		}
	}
	if _, err := call(); !errors.Is(err, ErrRemoved) {
		t.Errorf("a removed member is called: %v", err)
	}
}

func TestRefusedIsKept(t *testing.T) {
	dir := openTestDir(t)
	if ids, err := dir.Refused(); err != nil || len(ids) != 0 {
		t.Errorf("%v, %v", ids, err)
	}
	want := []string{"n-a", "n-b"}
	if err := dir.SaveRefused(want); err != nil {
		t.Fatal(err)
	}
	if ids, err := dir.Refused(); err != nil || !slices.Equal(ids, want) {
		t.Errorf("%v, %v", ids, err)
	}
	if err := dir.Forget(); err != nil {
		t.Fatal(err)
	}
	if ids, err := dir.Refused(); err != nil || len(ids) != 0 {
		t.Errorf("after leaving: %v, %v", ids, err)
	}
}
