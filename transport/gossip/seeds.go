// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package gossip

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"hash/maphash"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/hashicorp/memberlist"

	"github.com/distorch/distorch/internal/base/backoff"
)

// maxJoins is the number of seeds that one check joins. Each join exchanges the whole membership, so one
// success is enough. The others cover seeds that are down or are starting too.
const maxJoins = 3

// seedsPerInterval is the number of seeds that adds one Config.RejoinEvery to the pause between checks.
const seedsPerInterval = 48

// keepJoined checks for missing seeds, at once and then every RejoinEvery. It checks three times as often
// while a seed is missing or this is the only member. The pause grows with the number of seeds,
// which bounds a member's load on the store.
//
// A member that has found all seeds lists them again only after a sign of change: see Gossip.areSeedsStale.
// The member with the first id always does, so that a partition heals without such a sign.
func (g *Gossip) keepJoined(ctx context.Context, list *memberlist.Memberlist) {
	var err error
	for isComplete := false; ; {
		isFirst := !slices.ContainsFunc(g.Members(), func(m Member) bool { return m.Meta.ID < g.cfg.Meta.ID })
		if g.areSeedsStale.Swap(false) || !isComplete || isFirst {
			previous := err
			isComplete, err = g.joinMissing(ctx, list)
			if ctx.Err() != nil {
				return
			}
			g.logJoin(previous, err)
		}
		g.seedAddrsMu.Lock()
		pause := g.cfg.RejoinEvery * time.Duration(1+len(g.seedAddrs)/seedsPerInterval)
		g.seedAddrsMu.Unlock()
		if isComplete = isComplete && len(g.Members()) > 1; !isComplete {
			pause /= 3
		}
		if !backoff.Sleep(ctx, pause) {
			return
		}
	}
}

// logJoin logs the result of a check. It warns once per outage.
func (g *Gossip) logJoin(previous, err error) {
	switch {
	case err != nil && previous == nil:
		g.log.Warn("gossip seeds not joined", "error", err)
	case err != nil:
		g.log.Debug("gossip seeds not joined", "error", err)
	case previous != nil:
		g.log.Info("all gossip seeds are joined")
	}
}

// joinMissing lists the seeds, and joins a random sample of those that are not alive in this member's view.
// It reports whether every seed is then joined or alive.
func (g *Gossip) joinMissing(ctx context.Context, list *memberlist.Memberlist) (isComplete bool, err error) {
	if g.cfg.Seeds == nil {
		return true, nil
	}
	ctx, cancel := context.WithTimeout(ctx, g.cfg.RejoinEvery)
	defer cancel()
	seeds, err := g.cfg.Seeds(ctx)
	if err != nil {
		return false, fmt.Errorf("list seeds: %w", err)
	}
	seeded := map[string]string{}
	for _, s := range seeds {
		seeded[s.Node] = s.Addr
	}
	g.seedAddrsMu.Lock()
	g.seedAddrs = seeded
	g.seedAddrsMu.Unlock()

	alive := g.listAlive(seeded)
	missing := slices.DeleteFunc(seeds, alive.has)
	// Members that start together must choose different seeds, and a retry must choose others.
	order := maphash.MakeSeed()
	slices.SortFunc(missing, func(a, b Seed) int { return cmp.Compare(maphash.Comparable(order, a), maphash.Comparable(order, b)) })
	sample := missing[:min(len(missing), maxJoins)]
	errs := make(chan error, len(sample))
	for _, s := range sample {
		g.joining.Go(func() { errs <- g.joinOne(ctx, list, s, alive) })
	}
	for range sample {
		select {
		case failure := <-errs:
			err = errors.Join(err, failure)
		case <-ctx.Done(): // memberlist continues until its own timeout, or until Run ends
			return false, errors.Join(err, context.Cause(ctx))
		}
	}
	return err == nil && len(slices.DeleteFunc(missing[len(sample):], g.listAlive(seeded).has)) == 0, err
}

// aliveSet holds the ids and the addresses of live members.
type aliveSet map[string]bool

func (a aliveSet) has(s Seed) bool { return s.Node != "" && a[s.Node] || a[s.Addr] }

// listAlive returns the live members. seeded has their current addresses by id.
func (g *Gossip) listAlive(seeded map[string]string) aliveSet {
	alive := aliveSet{g.cfg.Meta.ID: true}
	for _, m := range g.Members() {
		alive[m.Meta.ID] = true
		alive[cmp.Or(seeded[m.Meta.ID], m.Addr.String())] = true
	}
	alive[g.cfg.Advertise.String()] = !g.hasMoved.Load() // another member may have this one's former address
	return alive
}

func (g *Gossip) joinOne(ctx context.Context, list *memberlist.Memberlist, s Seed, alive aliveSet) error {
	addr, err := resolve(ctx, s.Addr)
	if err != nil || alive[addr] {
		return err
	}
	if s.Node != "" {
		addr = s.Node + "/" + addr
	}
	_, err = list.Join([]string{addr})
	return err
}

// addressOf returns a member's address: its seed's if there is one, and otherwise the one that it advertised.
func (g *Gossip) addressOf(a memberlist.Address) string {
	g.seedAddrsMu.Lock()
	defer g.seedAddrsMu.Unlock()
	if seeded := g.seedAddrs[a.Name]; a.Name != "" && seeded != "" {
		return seeded
	}
	return a.Addr
}

// resolve resolves the host name in an address with the system's resolver. memberlist would query a DNS
// server directly.
func resolve(ctx context.Context, addr string) (string, error) {
	if _, err := netip.ParseAddrPort(addr); err == nil {
		return addr, nil
	}
	host, port, err := net.SplitHostPort(addr)
	if err != nil {
		return "", fmt.Errorf("gossip seed %q: %w", addr, err)
	}
	ips, err := net.DefaultResolver.LookupHost(ctx, host)
	if err != nil || len(ips) == 0 {
		return "", fmt.Errorf("gossip seed %q: %w", addr, err)
	}
	return net.JoinHostPort(ips[0], port), nil
}
