// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package mdns

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"strings"
	"syscall"
	"testing"
	"time"

	"go.uber.org/goleak"
	"golang.org/x/net/dns/dnsmessage"

	"github.com/distorch/distorch/internal/base/netns"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// network has two hosts of its own, so that nothing is announced elsewhere.
func network(t *testing.T) []*netns.Host {
	t.Helper()
	n, err := netns.New(netns.Options{Hosts: 2})
	if errors.Is(err, netns.ErrUnsupported) && !errors.Is(err, syscall.EPERM) {
		t.Skipf("kernel facility missing: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := n.Close(); err != nil {
			t.Error(err)
		}
	})
	return n.Hosts()
}

func TestFound(t *testing.T) {
	hosts := network(t)
	s := service()
	s.Address = netip.AddrPortFrom(hosts[0].Addr(), 7801)
	var r *Responder
	if err := hosts[0].Do(func() (err error) { r, err = New(s, nil); return err }); err != nil {
		t.Fatal(err)
	}
	ctx, end := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- r.Run(ctx) }()

	var asker, listener *net.UDPConn
	if err := hosts[1].Do(func() (err error) {
		ifi, err := net.InterfaceByName("eth0")
		if err != nil {
			return err
		}
		if listener, err = net.ListenMulticastUDP("udp4", ifi, group); err != nil {
			return err
		}
		asker, err = net.ListenUDP("udp4", &net.UDPAddr{IP: hosts[1].Addr().AsSlice()})
		return err
	}); err != nil {
		t.Fatal(err)
	}
	defer asker.Close()
	defer listener.Close()
	packet := read(t, asker, func() {
		if _, err := asker.WriteToUDP(question(t, "_distorch._tcp.local.", dnsmessage.TypePTR, dnsmessage.ClassINET), group); err != nil {
			t.Error(err)
		}
	})
	if got := shown(t, packet, true); len(got) != 5 || got[0] != "direct true id 77 questions 1" {
		t.Errorf("answer to a program that is no mDNS one: %v", got)
	}
	end()
	if err := <-done; err != nil {
		t.Error(err)
	}
	for { // the goodbye, behind what was announced before
		var m dnsmessage.Message
		if err := m.Unpack(read(t, listener, func() {})); err != nil {
			t.Fatal(err)
		}
		if m.Response && len(m.Answers) > 0 && m.Answers[0].Header.TTL == 0 {
			return
		}
	}
}

// read gives the next packet, and asks again while none comes.
func read(t *testing.T, c *net.UDPConn, ask func()) []byte {
	t.Helper()
	buf := make([]byte, maxPacket)
	for range 100 {
		ask()
		if err := c.SetReadDeadline(time.Now().Add(300 * time.Millisecond)); err != nil {
			t.Fatal(err)
		}
		if n, err := c.Read(buf); err == nil {
			return buf[:n]
		}
	}
	t.Fatal("nothing was heard")
	return nil
}

// The node pack finds the service in both of its ways: on another
// machine, and on the one that announces. The test needs Python, so it runs with the PyTorch tests.
func TestFoundByTheNodePackInPyTorchEnv(t *testing.T) {
	python := cmp.Or(os.Getenv("DISTORCH_TEST_PYTHON"), "python3")
	hosts := network(t)
	s := service()
	s.Address = netip.AddrPortFrom(hosts[0].Addr(), 7801)
	s.Text = []string{"cluster=1f", "host=anna"}
	var r *Responder
	if err := hosts[0].Do(func() (err error) { r, err = New(s, nil); return err }); err != nil {
		t.Fatal(err)
	}
	ctx, end := context.WithCancel(t.Context())
	done := make(chan error, 1)
	go func() { done <- r.Run(ctx) }()
	defer func() {
		end()
		if err := <-done; err != nil {
			t.Error(err)
		}
	}()
	const search = `import sys; sys.path.insert(0, "../../comfyui/cluster"); sys.dont_write_bytecode = True
import discovery
for port in (0, 5353):
    for _ in range(20):
        found = discovery.search(0.5, (port,))
        if found:
            break
    print(*[(f.cluster, f.machine, *f.address) for f in found])`
	for _, h := range hosts {
		var out bytes.Buffer
		cmd := exec.CommandContext(t.Context(), python, "-c", search)
		cmd.Stdout, cmd.Stderr = &out, &out
		if err := h.Start(cmd); err != nil {
			t.Fatal(err)
		}
		err := cmd.Wait()
		if got, want := out.String(), strings.Repeat("('1f', 'anna', '10.203.0.1', 7801)\n", 2); err != nil || got != want {
			t.Errorf("from %s: %v, %s, want %s", h.Addr(), err, got, want)
		}
	}
}

func TestAddressesThatNobodyHears(t *testing.T) {
	hosts := network(t)
	for _, address := range []string{"127.0.0.1:7801", "203.0.113.7:7801", "[::1]:7801"} {
		s := service()
		s.Address = netip.MustParseAddrPort(address)
		if err := hosts[0].Do(func() error { _, err := New(s, nil); return err }); !errors.Is(err, ErrNotLocal) {
			t.Errorf("%s: %v", address, err)
		}
	}
}
