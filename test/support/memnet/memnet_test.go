// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package memnet

import (
	"bytes"
	"context"
	"errors"
	"io"
	"net"
	"os"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"golang.org/x/net/nettest"

	"github.com/distorch/distorch/internal/base/network"
)

func connect(ctx context.Context, t *testing.T) (client, server net.Conn) {
	t.Helper()
	var n Network
	l, err := n.Listen("localhost:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if client, err = n.Dial(ctx, l.Addr().String()); err != nil {
		t.Fatal(err)
	}
	if server, err = l.Accept(); err != nil {
		t.Fatal(err)
	}
	return client, server
}

func TestConnConformance(t *testing.T) {
	nettest.TestConn(t, func() (net.Conn, net.Conn, func(), error) {
		client, server := connect(t.Context(), t)
		return client, server, func() { client.Close(); server.Close() }, nil
	})
}

func TestDeadlinesUseVirtualTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, server := connect(t.Context(), t)
		start := time.Now()
		if err := client.SetDeadline(start.Add(time.Hour)); err != nil {
			t.Fatal(err)
		}
		sent := bytes.Repeat([]byte{7}, 2*bufferBytes)
		if n, err := client.Write(sent); n != bufferBytes || !errors.Is(err, os.ErrDeadlineExceeded) || time.Since(start) != time.Hour {
			t.Errorf("wrote %d bytes in %v: %v", n, time.Since(start), err)
		}
		client.Close()
		if got, err := io.ReadAll(server); err != nil || !bytes.Equal(got, sent[:bufferBytes]) {
			t.Errorf("read %d bytes after the peer closed: %v", len(got), err)
		}
		if _, err := server.Write(sent); !errors.Is(err, syscall.EPIPE) {
			t.Errorf("write to a closed peer: %v", err)
		}
	})
}

func TestProbesTakeTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		client, server := connect(network.ForProbe(t.Context()), t)
		defer client.Close()
		go io.Copy(io.Discard, server)
		start := time.Now()
		for i := range 4 {
			if _, err := client.Write(make([]byte, ProbeBytesPerSecond)); err != nil || time.Since(start) != time.Duration(i+1)*time.Second {
				t.Errorf("write %d ended after %v: %v", i, time.Since(start), err)
			}
		}
	})
}

func TestPorts(t *testing.T) {
	var n Network
	const address = "127.0.0.1:7000"
	if _, err := n.Dial(t.Context(), address); !errors.Is(err, syscall.ECONNREFUSED) {
		t.Errorf("dial without a listener: %v", err)
	}
	l, err := n.Listen(address)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := n.Listen(address); !errors.Is(err, syscall.EADDRINUSE) {
		t.Errorf("second listener: %v", err)
	}
	unaccepted, err := n.Dial(t.Context(), address)
	if err != nil {
		t.Fatal(err)
	}
	l.Close()
	if _, err := unaccepted.Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("connection of a closed listener: %v", err)
	}
	if _, err := l.Accept(); !errors.Is(err, net.ErrClosed) {
		t.Errorf("accept after Close: %v", err)
	}
	if _, err := n.Listen(address); err != nil {
		t.Errorf("the port is not free after Close: %v", err)
	}
	if _, err := n.Listen("no port"); err == nil {
		t.Error("an address without a port was accepted")
	}
}
