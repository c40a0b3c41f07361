// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package advertise determines the addresses at which other machines reach this one, tracks their
// changes, and announces the coordinator on the local network by mDNS.
//
// The commands, assemble and ha import it.
package advertise

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/transport/address"
	"github.com/distorch/distorch/transport/identity"
)

// PollInterval is how often a machine checks whether its own addresses have changed.
const PollInterval = 5 * time.Second

// Tracker holds the hosts at which other machines reach this one. A nil Tracker has no hosts: the
// ports are then reached where they listen.
type Tracker struct {
	find func(context.Context) (address.Place, error) // nil: the hosts never change

	mu    sync.Mutex
	hosts []string
}

// ForCoordinator returns the tracker of a machine that runs a coordinator, or nil if everything
// listens on loopback. Listen addresses in cfg that still have their default get the machine's
// address: the configured one or, without one, that of the coordinator's port.
func ForCoordinator(ctx context.Context, cfg *config.Config) (*Tracker, error) {
	co := &cfg.Coordinator
	asked, place := cfg.Address, address.Place{}
	if asked == "" && !isDefault(cfg, "coordinator.listen") {
		if asked = hostport.Host(co.Listen); hostport.IsUnspecified(asked) {
			place.Listen, asked = cmp.Or(asked, "0.0.0.0"), ""
		}
	} else if asked == "" && !hostport.AllLocal(co.Advertise) {
		place.Listen = "0.0.0.0"
	}
	r := &Tracker{}
	if asked != "" {
		r.find = func(ctx context.Context) (address.Place, error) { return address.Find(ctx, asked) }
		var err error
		if place, err = r.find(ctx); err != nil {
			return nil, err
		}
	}
	if place.Listen == "" || address.Local(place.Listen) {
		return nil, nil // everything listens on loopback
	}
	r.hosts = place.Hosts
	if len(co.Advertise) > 0 {
		r.find, r.hosts = nil, hostport.Hosts(co.Advertise)
	}
	for key, port := range map[string]*string{
		"coordinator.listen": &co.Listen, "coordinator.etcd.client_listen": &co.Etcd.ClientListen, "coordinator.etcd.peer_listen": &co.Etcd.PeerListen, "agent.listen": &cfg.Agent.Listen,
	} {
		if isDefault(cfg, key) {
			*port = hostport.WithHost(place.Listen, *port)
		}
	}
	return r, nil
}

// ForAgent is ForCoordinator for a machine that runs only an agent. Without a configured address,
// the agent is reached at the IP address from which it reaches its coordinators.
func ForAgent(ctx context.Context, cfg *config.Config, coordinators []string) (*Tracker, error) {
	if cfg.Address == "" && !isDefault(cfg, "agent.listen") {
		return nil, nil
	}
	find := func(ctx context.Context) (address.Place, error) { return address.Toward(ctx, coordinators...) }
	if cfg.Address != "" {
		find = func(ctx context.Context) (address.Place, error) { return address.Find(ctx, cfg.Address) }
	}
	place, err := find(ctx)
	if err != nil {
		return nil, err
	}
	if isDefault(cfg, "agent.listen") {
		cfg.Agent.Listen = hostport.WithHost(place.Listen, cfg.Agent.Listen)
	}
	if len(place.Hosts) == 0 {
		return nil, nil
	}
	return &Tracker{find: find, hosts: place.Hosts}, nil
}

// isDefault reports whether a configuration key still has its default value.
func isDefault(cfg *config.Config, key string) bool { return cfg.Origin(key).Source == "default" }

// Hosts returns the hosts that were found last.
func (r *Tracker) Hosts() []string {
	if r == nil {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.hosts
}

// refresh looks up the hosts again. A machine that has no network at the moment keeps its hosts.
func (r *Tracker) refresh(ctx context.Context) {
	if r == nil || r.find == nil {
		return
	}
	place, err := r.find(ctx)
	if err != nil || len(place.Hosts) == 0 {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.hosts = place.Hosts
}

// Follow polls the hosts until ctx ends. After a change it calls changed at every poll until that
// returns true. An interval of 0 means PollInterval.
func (r *Tracker) Follow(ctx context.Context, interval time.Duration, changed func() (done bool)) error {
	if r == nil || r.find == nil {
		return nil
	}
	tick := time.NewTicker(cmp.Or(interval, PollInterval))
	defer tick.Stop()
	for last, done := r.Hosts(), true; ; {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
		r.refresh(ctx)
		if now := r.Hosts(); !done || !slices.Equal(now, last) { // includes a change that is reverted before it was published
			last, done = now, changed()
		}
	}
}

// Addresses returns the addresses at which other machines reach a listener: the given ones, or else
// each host with the listener's port. A listener on loopback keeps its own address.
func (r *Tracker) Addresses(given []string, listening string) []string {
	host, port, err := net.SplitHostPort(listening)
	hosts := r.Hosts()
	if len(given) > 0 {
		return given
	}
	if err != nil || address.Local(host) || len(hosts) == 0 {
		return []string{listening}
	}
	var out []string
	for _, h := range hosts {
		out = append(out, net.JoinHostPort(h, port))
	}
	return out
}

// Primary returns the address to advertise for a listener that is not open yet: the given one, or
// else the first host with port 0, which stands for the port that the listener gets. It returns ""
// if the listen address itself is to be advertised.
func (r *Tracker) Primary(given, listen string) string {
	hosts := r.Hosts()
	if given != "" || len(hosts) == 0 || address.Local(hostport.Host(listen)) {
		return given
	}
	return net.JoinHostPort(hosts[0], "0")
}

// TokenWarning explains why other machines cannot use a token with the addresses of c, and how to
// fix that. It returns "" if they can. A machine that is joining also needs to reach etcd.
func TokenWarning(c identity.Cluster, joining bool) string {
	unreachable := ""
	if hostport.AllLocal(c.Coordinators) {
		unreachable = c.Coordinators[0]
	} else if etcd := hostport.FromURLs(c.Etcd); joining && hostport.AllLocal(etcd) {
		unreachable = "etcd at " + etcd[0]
	}
	if unreachable == "" {
		return ""
	}
	fix := "first connect this machine to their network"
	if m, err := address.This(); err == nil && len(m.Numbers()) > 0 {
		fix = fmt.Sprintf("start `distorch up` with --address %s", m.Numbers()[0])
	}
	return fmt.Sprintf("this token works only on this machine: others cannot reach %s; to let them, %s", unreachable, fix)
}
