// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package oserror

import (
	"net"
	"os"
	"syscall"
	"testing"
)

func TestRefusedConnection(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	client, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	_, err = net.Dial("tcp", client.LocalAddr().String()) // this test holds the port, and does not listen on it
	if !Is(err, syscall.ECONNREFUSED) || Is(err, syscall.EHOSTUNREACH, syscall.ENETUNREACH) {
		t.Errorf("%v does not match exactly ECONNREFUSED", err)
	}
}

func TestClosedPipe(t *testing.T) {
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer w.Close()
	r.Close()
	if _, err := w.WriteString("frame"); !Is(err, syscall.ENOSPC, syscall.EPIPE) || Is(err, syscall.ENOSPC) {
		t.Errorf("%v does not match exactly EPIPE", err)
	}
}
