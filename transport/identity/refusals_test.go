// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"crypto/tls"
	"errors"
	"io"
	"log/slog"
	"net"
	"testing"
	"time"
)

func TestRefusalsAreLoggedAtALimitedRate(t *testing.T) {
	m, err := NewMux(MuxConfig{Listener: &net.TCPListener{}, TLS: &tls.Config{}})
	if err != nil {
		t.Fatal(err)
	}
	start, logged := time.Unix(1e9, 0), 0
	for second := range 150 {
		now := start.Add(time.Duration(second) * time.Second)
		if m.refusalLevel(io.EOF, now) != slog.LevelDebug {
			t.Fatal("a port probe is logged")
		}
		if m.refusalLevel(errors.New("bad certificate"), now) == slog.LevelInfo {
			logged++
		}
	}
	if want := refusalLogBurst + 2; logged != want {
		t.Errorf("%d refusals are logged in 150 s, want %d", logged, want)
	}
}
