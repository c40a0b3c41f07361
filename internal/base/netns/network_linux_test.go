// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package netns

import (
	"context"
	"errors"
	"io"
	"net"
	"net/netip"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/vishvananda/netlink"
)

// newNetwork makes a network that ends with the test.
func newNetwork(t *testing.T, o Options) *Network {
	t.Helper()
	n, err := New(o)
	if errors.Is(err, ErrUnsupported) {
		t.Skipf("kernel facility missing: %v", err)
	}
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := n.Close(); err != nil {
			t.Errorf("close: %v", err)
		}
	})
	return n
}

// serve accepts one connection on h, hands it to f, and returns its address.
func serve(t *testing.T, h *Host, f func(net.Conn) error) string {
	t.Helper()
	l, err := h.Listen(t.Context(), "tcp", netip.AddrPortFrom(h.Addr(), 0).String())
	if err != nil {
		t.Fatal(err)
	}
	served := make(chan error, 1)
	go func() {
		conn, err := l.Accept()
		if err == nil {
			err = errors.Join(f(conn), conn.Close())
		}
		served <- err
	}()
	t.Cleanup(func() {
		l.Close()
		if err := <-served; err != nil && !errors.Is(err, net.ErrClosed) {
			t.Errorf("serve: %v", err)
		}
	})
	return l.Addr().String()
}

// TestEachFrameIsDelayedOnce sends a frame while the previous one is on its way.
func TestEachFrameIsDelayedOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		from, sender := io.Pipe()
		receiver, to := io.Pipe()
		defer sender.Close()
		new(delayLine).carry(from, to, 30*time.Millisecond)
		begin := time.Now()
		for range 2 {
			if _, err := io.WriteString(sender, "frame"); err != nil {
				t.Fatal(err)
			}
			time.Sleep(10 * time.Millisecond)
		}
		for _, want := range []time.Duration{30 * time.Millisecond, 40 * time.Millisecond} {
			if _, err := receiver.Read(make([]byte, maxFrameBytes)); err != nil || time.Since(begin) != want {
				t.Errorf("got a frame after %v with the error %v, want one after %v", time.Since(begin), err, want)
			}
		}
	})
}

func TestHostsReachEachOtherWithADelay(t *testing.T) {
	n := newNetwork(t, Options{Hosts: 2, BitsPerSecond: 1e8, Delay: 30 * time.Millisecond})
	addr := serve(t, n.Hosts()[1], func(c net.Conn) error {
		_, err := io.Copy(c, c)
		return err
	})
	conn, err := n.Hosts()[0].Dial(t.Context(), "tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	sent := strings.Repeat("several frames ", 1000)
	if _, err := io.WriteString(conn, sent); err != nil {
		t.Fatal(err)
	}
	echo := make([]byte, len(sent))
	if _, err := io.ReadFull(conn, echo); err != nil || string(echo) != sent {
		t.Fatalf("the echo differs, or has failed: %v", err)
	}
}

func TestHostsReachEachOther(t *testing.T) {
	n := newNetwork(t, Options{Hosts: 2})
	a, b := n.Hosts()[0], n.Hosts()[1]
	addr := serve(t, b, func(c net.Conn) error {
		_, err := io.Copy(c, c)
		return err
	})
	conn, err := a.Dial(t.Context(), "tcp", addr)
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	if got, _, _ := net.SplitHostPort(conn.LocalAddr().String()); got != a.Addr().String() {
		t.Errorf("dialled from %s, want %s", got, a.Addr())
	}
	buf := make([]byte, 4)
	if _, err := conn.Write([]byte("ping")); err != nil {
		t.Fatal(err)
	}
	if _, err := io.ReadFull(conn, buf); err != nil || string(buf) != "ping" {
		t.Errorf("echo %q, %v", buf, err)
	}
	if c, err := net.DialTimeout("tcp", addr, 200*time.Millisecond); err == nil {
		c.Close()
		t.Error("the network is reachable from outside")
	}
}

func TestPulledLinkLosesPackets(t *testing.T) {
	n := newNetwork(t, Options{Hosts: 2})
	a, b := n.Hosts()[0], n.Hosts()[1]
	addr := serve(t, b, func(net.Conn) error { return nil })
	if err := b.SetLink(false); err != nil {
		t.Fatal(err)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if c, err := a.Dial(ctx, "tcp", addr); err == nil {
		c.Close()
		t.Fatal("dial over a pulled link succeeded")
	}
	if err := b.SetLink(true); err != nil {
		t.Fatal(err)
	}
	c, err := a.Dial(t.Context(), "tcp", addr)
	if err != nil {
		t.Fatalf("dial after the link came back: %v", err)
	}
	c.Close()
}

// TestLoss: what is lost is lost in one direction, to one host or from one port
// alone, and connections that were there feel it too.
func TestLoss(t *testing.T) {
	n := newNetwork(t, Options{Hosts: 3})
	a, b, c := n.Hosts()[0], n.Hosts()[1], n.Hosts()[2]
	// What shall arrive has as long as it needs.
	reaches := func(from *Host, addr string, shall bool) bool {
		limit := 100 * time.Millisecond
		if shall {
			limit = 20 * time.Second
		}
		ctx, cancel := context.WithTimeout(t.Context(), limit)
		defer cancel()
		conn, err := from.Dial(ctx, "tcp", addr)
		if err == nil {
			conn.Close()
		}
		return err == nil
	}
	listen := func(h *Host) string {
		l, err := h.Listen(t.Context(), "tcp", netip.AddrPortFrom(h.Addr(), 0).String())
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { l.Close() })
		return l.Addr().String()
	}
	atA, atB, other := listen(a), listen(b), listen(b)
	for name, tc := range map[string]struct {
		loss                       Loss
		fromA, fromC, toC, another bool // what still arrives
	}{
		"all":      {loss: Loss{}},
		"one host": {loss: Loss{To: a.Addr()}, fromC: true},
		"one port": {loss: Loss{Port: netip.MustParseAddrPort(atB).Port()}, toC: true, another: true},
	} {
		if err := b.Lose(tc.loss); err != nil {
			t.Fatal(err)
		}
		want := [4]bool{tc.fromA, tc.fromC, tc.toC, tc.another || tc.fromC}
		got := [4]bool{reaches(a, atB, want[0]), reaches(c, atB, want[1]), reaches(b, atA, want[2]), reaches(c, other, want[3])}
		if got != want {
			t.Errorf("%s: a to b, c to b, b to a, c to another port of b: %v, want %v", name, got, want)
		}
		if err := b.Deliver(); err != nil {
			t.Fatal(err)
		}
		if !reaches(a, atB, true) || !reaches(b, atA, true) {
			t.Errorf("%s: it is still lost afterwards", name)
		}
	}
	before, err := b.Sent()
	if err != nil {
		t.Fatal(err)
	}
	reaches(b, atA, true)
	if after, err := b.Sent(); err != nil || after <= before {
		t.Errorf("sent %d bytes before a connection and %d after it, %v", before, after, err)
	}
}

func TestRateLimit(t *testing.T) {
	const total = 6 << 20
	n := newNetwork(t, Options{Hosts: 2, BitsPerSecond: 100e6})
	a, b := n.Hosts()[0], n.Hosts()[1]
	transfer := func() (bitsPerSecond float64) {
		addr := serve(t, b, func(c net.Conn) error {
			_, err := c.Write(make([]byte, total))
			return err
		})
		conn, err := a.Dial(t.Context(), "tcp", addr)
		if err != nil {
			t.Fatal(err)
		}
		defer conn.Close()
		start := time.Now()
		if _, err := io.CopyN(io.Discard, conn, total); err != nil {
			t.Fatal(err)
		}
		return total * 8 / time.Since(start).Seconds()
	}
	if got := transfer(); got > 110e6 {
		t.Errorf("a link of 100 Mbit/s carried %.0f Mbit/s", got/1e6)
	}
	for _, h := range n.Hosts() {
		if err := h.SetRate(0); err != nil {
			t.Fatal(err)
		}
	}
	transfer()
	// A busy machine may be slower than the limit, so the queues show that it is lifted.
	for _, h := range n.Hosts() {
		for nl, link := range map[*netlink.Handle]netlink.Link{h.nl: h.link, n.nl: h.port} {
			queues, err := nl.QdiscList(link)
			if err != nil || slices.ContainsFunc(queues, func(q netlink.Qdisc) bool { return q.Type() == "tbf" }) {
				t.Errorf("after lifting the limit, %s has the queues %v: %v", link.Attrs().Name, queues, err)
			}
		}
	}
}

func TestStartRunsInTheHost(t *testing.T) {
	n := newNetwork(t, Options{Hosts: 1})
	h := n.Hosts()[0]
	var out strings.Builder
	cmd := exec.CommandContext(t.Context(), "cat", "/proc/net/fib_trie")
	cmd.Stdout = &out
	if err := h.Start(cmd); err != nil {
		t.Fatal(err)
	}
	if err := cmd.Wait(); err != nil {
		t.Fatal(err)
	}
	if !strings.Contains(out.String(), h.Addr().String()) {
		t.Errorf("the command does not see %s:\n%s", h.Addr(), out.String())
	}
}

func TestDoRestoresThreadsAfterPanic(t *testing.T) {
	n := newNetwork(t, Options{Hosts: 1})
	func() {
		defer func() {
			if recover() == nil {
				t.Error("the panic was swallowed")
			}
		}()
		_ = n.Hosts()[0].Do(func() error { panic("inside") })
	}()
	l, err := net.Listen("tcp", "10.203.0.1:0")
	if err == nil {
		l.Close()
		t.Error("the caller is still inside the host's namespace")
	}
}

func TestErrors(t *testing.T) {
	for _, hosts := range []int{-1, 0, MaxHosts + 1} {
		if _, err := New(Options{Hosts: hosts}); err == nil {
			t.Errorf("New with %d hosts succeeded", hosts)
		}
	}
	n := newNetwork(t, Options{Hosts: 1})
	h := n.Hosts()[0]
	if _, err := h.Dial(t.Context(), "tcp", "localhost:1"); err == nil {
		t.Error("dial by name succeeded")
	}
	if err := n.Close(); err != nil {
		t.Fatal(err)
	}
	if err := h.Do(func() error { return nil }); err == nil {
		t.Error("Do on a closed network succeeded")
	}
}
