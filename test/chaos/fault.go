// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build linux

package main

import (
	"context"
	"errors"
	"net/netip"
	"strings"
	"syscall"

	"github.com/distorch/distorch/internal/base/netns"
)

// fault is one way to break a process or its host.
type fault struct {
	name string
	// coordinator: it hits that alone. The cluster need not get on before it ends.
	coordinator bool
	pair        bool // it lies between the victim and the stage before it
	harmless    bool // what runs goes on, no plan has to change
	twice       bool // its end is an outage too
	begin       func(context.Context, *world, string) error
	end         func(context.Context, *world, string) error
}

const slowLink = 4_000_000 // bit/s

// faults are all of them; their number has no divisor in common with that of the
// phases.
func faults() []*fault {
	signal := func(s syscall.Signal) func(context.Context, *world, string) error {
		return func(_ context.Context, w *world, name string) error { return w.c.Process(name).Signal(s) }
	}
	on := func(f func(*netns.Host) error) func(context.Context, *world, string) error {
		return func(_ context.Context, w *world, name string) error { return f(w.host(name)) }
	}
	kill := func(_ context.Context, w *world, name string) error { return w.c.Process(name).Kill() }
	restart := func(ctx context.Context, w *world, name string) error { return w.c.Restart(ctx, name) }
	plug := func(up bool) func(*netns.Host) error { return func(h *netns.Host) error { return h.SetLink(up) } }
	rate := func(r uint64) func(*netns.Host) error { return func(h *netns.Host) error { return h.SetRate(r) } }
	return []*fault{
		{name: "SIGKILL", begin: kill, end: restart},
		{name: "SIGSTOP", begin: signal(syscall.SIGSTOP), end: signal(syscall.SIGCONT)},
		{name: "cut", begin: on(plug(false)), end: on(plug(true))},
		{name: "one-way cut", begin: on(func(h *netns.Host) error { return h.Lose(netns.Loss{}) }), end: on((*netns.Host).Deliver)},
		{name: "slow link", harmless: true, begin: on(rate(slowLink)), end: on(rate(0))},
		{name: "closed port", begin: on(func(h *netns.Host) error { return h.Lose(netns.Loss{Port: agentPort}) }), end: on((*netns.Host).Deliver)},
		{name: "cut pair", pair: true, begin: cutPair, end: healPair},
		{name: "disk full", harmless: true, begin: fillDisk, end: freeDisk},
		{name: "address change", twice: true, begin: on(move(addressOffset)), end: moveBack},
		{name: "clock jump", harmless: true, begin: jump(3 * 3600), end: jump(0)},
		{name: "SIGKILL", coordinator: true, begin: kill, end: restart},
		{name: "SIGSTOP", coordinator: true, begin: signal(syscall.SIGSTOP), end: signal(syscall.SIGCONT)},
		{name: "cut", coordinator: true, begin: on(plug(false)), end: on(plug(true))},
	}
}

// drainFault moves the deployment off a node on purpose, and then lets it return.
func drainFault() *fault {
	command := func(name string) func(context.Context, *world, string) error {
		return func(ctx context.Context, w *world, node string) error {
			ctx, cancel := context.WithTimeout(ctx, answerWithin)
			defer cancel()
			_, err := w.c.Command(ctx, name, node)
			return err
		}
	}
	return &fault{name: "drain", begin: command("drain"), end: command("uncordon")}
}

// cutPair has the victim and the stage before it, or the coordinator where it has
// the only stage, not hear each other; both reach all others.
func cutPair(_ context.Context, w *world, name string) error {
	a, b := w.host(name), w.host(w.before(name))
	return errors.Join(a.Lose(netns.Loss{To: b.Addr()}), b.Lose(netns.Loss{To: a.Addr()}))
}

func healPair(_ context.Context, w *world, _ string) error {
	var err error
	for _, h := range w.c.Network.Hosts() {
		err = errors.Join(err, h.Deliver())
	}
	return err
}

// move gives a host the address that is so many behind its own.
func move(by int) func(*netns.Host) error {
	return func(h *netns.Host) error {
		a := h.Addr().As4()
		a[3] = byte(int(a[3]) + by)
		return h.Move(netip.AddrFrom4(a))
	}
}

const addressOffset = 100

// moveBack gives a host its first address again. An agent notices a change only at its next poll, and
// the node is unreachable until then, so the fault lasts until the agent has published both changes.
func moveBack(ctx context.Context, w *world, node string) error {
	if err := w.awaitAddress(ctx, node); err != nil {
		return err
	}
	if err := move(-addressOffset)(w.host(node)); err != nil {
		return err
	}
	return w.awaitAddress(ctx, node)
}

// awaitAddress waits until a node is registered with the address that its host has.
func (w *world) awaitAddress(ctx context.Context, node string) error {
	want := w.host(node).Addr().String()
	return until(ctx, backWithin, "node "+node+" is registered at "+want, func(ctx context.Context) (bool, string) {
		var nodes []struct{ Name, Address string }
		if err := w.c.Query(ctx, &nodes, "nodes"); err != nil {
			return false, err.Error()
		}
		for _, n := range nodes {
			if n.Name == node {
				return strings.HasPrefix(n.Address, want+":"), n.Address
			}
		}
		return false, "it is not listed"
	})
}
