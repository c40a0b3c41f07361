// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advertise

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"golang.org/x/net/dns/dnsmessage"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/internal/base/netns"
)

// TestAnnounced has a coordinator tell a network of the test's own where it is,
// and where it has moved to.
func TestAnnounced(t *testing.T) {
	here, asking := twoHosts(t)
	configured := func(text string) *config.Config {
		file := filepath.Join(t.TempDir(), "c.yaml")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		c, err := config.Load(nil, file)
		if err != nil {
			t.Fatal(err)
		}
		return c
	}
	for _, quiet := range []string{"", "address: 10.203.0.1\ncoordinator: {no_mdns: true}"} { // which end at once
		Announcer{Config: configured(quiet), Log: slog.New(slog.DiscardHandler)}.Run(t.Context(), "1f", nil)
	}

	var port atomic.Uint32
	ctx, end := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() {
		done <- here.Do(func() error {
			Announcer{Config: configured("address: 10.203.0.1"), Log: slog.New(slog.DiscardHandler)}.Run(ctx, "1f", func() []string {
				return []string{"anna.lan:1", fmt.Sprintf("%s:%d", here.Addr(), port.Load())}
			})
			return nil
		})
	}()
	defer func() {
		end()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}()
	var c net.PacketConn
	if err := asking.Do(func() (err error) {
		c, err = net.ListenPacket("udp4", asking.Addr().String()+":0")
		return err
	}); err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	for _, want := range []uint16{7801, 7901} {
		port.Store(uint32(want))
		for heard(t, c) != want {
		}
	}
}

// heard is the port of the cluster that answers next, and 0 while none does.
func heard(t *testing.T, c net.PacketConn) uint16 {
	t.Helper()
	question := dnsmessage.Message{Questions: []dnsmessage.Question{{
		Name: dnsmessage.MustNewName(serviceKind + ".local."), Type: dnsmessage.TypePTR, Class: dnsmessage.ClassINET,
	}}}
	packet, err := question.Pack()
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.WriteTo(packet, &net.UDPAddr{IP: net.IPv4(224, 0, 0, 251), Port: 5353}); err != nil {
		t.Fatal(err)
	}
	if err := c.SetReadDeadline(time.Now().Add(200 * time.Millisecond)); err != nil {
		t.Fatal(err)
	}
	buf := make([]byte, 9000)
	n, _, err := c.ReadFrom(buf)
	if err != nil {
		return 0
	}
	var m dnsmessage.Message
	if err := m.Unpack(buf[:n]); err != nil {
		t.Fatal(err)
	}
	for _, r := range m.Additionals {
		if s, ok := r.Body.(*dnsmessage.SRVResource); ok && strings.HasPrefix(r.Header.Name.String(), "distorch-1f.") {
			return s.Port
		}
	}
	return 0
}

func twoHosts(t *testing.T) (first, second *netns.Host) {
	t.Helper()
	network, err := netns.New(netns.Options{Hosts: 2})
	if errors.Is(err, netns.ErrUnsupported) && !errors.Is(err, syscall.EPERM) {
		t.Skipf("kernel facility missing: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := network.Close(); err != nil {
			t.Error(err)
		}
	})
	return network.Hosts()[0], network.Hosts()[1]
}
