// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package advertise determines the addresses at which other machines reach this one, tracks their
// changes, and announces and finds coordinators on the local network by mDNS.
//
// The commands, assemble and ha import it.
package advertise

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"path/filepath"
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

// anyHost listens on all interfaces, and on IPv6 too where that is available.
const anyHost = "0.0.0.0"

// Tracker holds the hosts at which other machines reach this one. A nil Tracker has no hosts: the
// ports are then reached where they listen.
type Tracker struct {
	setting string // the address setting; empty: the hosts come from the route or are advertised
	// find returns the current place and its interface. If it is nil, the hosts never change.
	find       func(context.Context) (address.Place, address.Interface, error)
	advertised []string // hosts from the configuration, which replace the found ones
	restricted []string // the listen addresses that Bind limits
	file       string   // holds last

	mu         sync.Mutex
	log        *slog.Logger // nil before Start
	last       location
	isOffline  bool
	hasChanged bool              // the hosts have changed since Start
	localNodes map[string]string // loopback addresses by node id

	listeners    []*movingListener
	hasBindError bool // the last rebind failed
}

// newTracker returns a tracker of an address setting, which may be empty.
func newTracker(file, setting string) *Tracker {
	r := &Tracker{setting: setting, file: file, localNodes: map[string]string{}}
	if setting == "" {
		return r
	}
	r.last = loadLocation(file)
	r.find = func(ctx context.Context) (address.Place, address.Interface, error) {
		m, err := address.This()
		if err != nil {
			return address.Place{}, address.Interface{}, err
		}
		place, err := r.location().resolve(ctx, m, setting)
		return place, interfaceOf(m, cmp.Or(place.Hosts...)), err
	}
	return r
}

// ForCoordinator returns the tracker of a machine that runs a coordinator, or nil if everything
// listens on loopback. Listen addresses in cfg that still have their default get the machine's
// address: the configured one or, without one, that of the coordinator's port. They also get the
// saved Ports. It writes no file.
func ForCoordinator(ctx context.Context, cfg *config.Config) (*Tracker, error) {
	LoadPorts(cfg.DataDir).Apply(cfg)
	co := &cfg.Coordinator
	asked, listen := cfg.Address, ""
	if asked == "" && !isDefault(cfg, "coordinator.listen") {
		if asked = hostport.Host(co.Listen); hostport.IsUnspecified(asked) {
			listen, asked = cmp.Or(asked, anyHost), ""
		}
	} else if asked == "" && !hostport.AllLocal(co.Advertise) {
		listen = anyHost
	}
	r := newTracker(filepath.Join(cfg.DataDir, CoordinatorFile), asked)
	isBound := cfg.Address == "" && parseIP(asked).IsValid() // by --listen IP:PORT, which cannot move
	if isBound {
		r.last.Setting = ""
	} else if len(r.last.Hosts) == 0 && wasListeningOn(cfg.DataDir, asked) {
		r.last = location{Setting: asked, Hosts: []string{asked}}
	}
	if asked != "" {
		var err error
		if listen, err = r.refresh(ctx); err != nil {
			return nil, explainAddressError(err)
		}
	}
	if listen == "" || address.Local(listen) {
		return nil, nil // everything listens on loopback
	}
	if isBound {
		r.find = nil
	}
	r.advertised = hostport.Hosts(co.Advertise)
	r.setListenHosts(cfg, listen, map[string]*string{
		"coordinator.listen": &co.Listen, "coordinator.etcd.client_listen": &co.Etcd.ClientListen, "coordinator.etcd.peer_listen": &co.Etcd.PeerListen, "agent.listen": &cfg.Agent.Listen,
	})
	return r, nil
}

// wasListeningOn reports whether the coordinator of a data directory listened on a host. A stored
// data directory may have recorded that only in the cluster's addresses.
func wasListeningOn(dataDir, host string) bool {
	if _, err := os.Stat(dataDir); err != nil { // OpenDir would create it
		return false
	}
	dir, err := identity.OpenDir(dataDir)
	if err != nil {
		return false
	}
	cluster, err := dir.Cluster()
	return err == nil && len(cluster.Coordinators) > 0 && hostport.Host(cluster.Coordinators[0]) == host
}

// explainAddressError adds the fix for an address that this machine never had.
func explainAddressError(err error) error {
	if _, ok := errors.AsType[*address.NotHereError](err); ok {
		return fmt.Errorf("%w; give one of its own, or localhost; behind NAT, give the outside address with --advertise HOST:PORT", err)
	}
	return err
}

// ForAgent is ForCoordinator for a machine that runs only an agent. Without a configured address,
// the agent is reached at the IP address from which it reaches the current coordinators of dir.
func ForAgent(ctx context.Context, cfg *config.Config, dir identity.Dir) (*Tracker, error) {
	return forAgent(ctx, cfg, dir, func() ([]string, error) {
		cluster, err := dir.Cluster()
		return cluster.Coordinators, err
	})
}

func forAgent(ctx context.Context, cfg *config.Config, dir identity.Dir, coordinators func() ([]string, error)) (*Tracker, error) {
	LoadPorts(dir.Path()).Apply(cfg)
	if cfg.Address == "" && !isDefault(cfg, "agent.listen") {
		return nil, nil
	}
	r := newTracker(filepath.Join(dir.Path(), AgentFile), cfg.Address)
	if cfg.Address == "" {
		r.last = loadLocation(r.file)
		r.find = func(ctx context.Context) (address.Place, address.Interface, error) {
			addresses, err := coordinators()
			if err != nil {
				return address.Place{}, address.Interface{}, err
			}
			place, err := address.Toward(ctx, addresses...)
			return place, address.Interface{}, err
		}
	}
	listen, err := r.refresh(ctx)
	if err != nil {
		return nil, explainAddressError(err)
	}
	r.setListenHosts(cfg, listen, map[string]*string{"agent.listen": &cfg.Agent.Listen})
	if address.Local(listen) {
		return nil, nil
	}
	return r, nil
}

// setListenHosts sets the host of each listen address whose key still has its default.
func (r *Tracker) setListenHosts(cfg *config.Config, host string, ports map[string]*string) {
	for key, port := range ports {
		switch {
		case !isDefault(cfg, key):
		case parseIP(cfg.Address).IsValid() && !address.Local(host):
			*port = hostport.WithHost(anyHost, *port)
			r.restricted = append(r.restricted, *port)
		default:
			*port = hostport.WithHost(host, *port)
		}
	}
}

// isDefault reports whether a configuration key still has its default value.
func isDefault(cfg *config.Config, key string) bool { return cfg.Origin(key).Source == "default" }

// Start saves the location, now and after every change. The data directory must be locked.
func (r *Tracker) Start(log *slog.Logger) {
	if r == nil || r.find == nil {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.log = log
	r.save()
	if ip := parseIP(r.setting); r.isOffline {
		r.warnOffline()
	} else if ip.IsValid() && ip != parseIP(r.last.Hosts[0]) {
		log.Warn("this machine no longer has the given address, and uses its new one", "given", r.setting, "address", r.last.Hosts[0], "interface", r.last.Interface)
	}
}

// save requires r.mu.
func (r *Tracker) save() {
	if err := r.last.save(r.file); err != nil {
		r.log.Warn("cannot save this machine's address; if it changes, the next start needs --address", "error", err)
	}
}

// warnOffline requires r.mu.
func (r *Tracker) warnOffline() {
	r.log.Warn("the network is gone, and other machines reconnect when it returns; to use another network, restart with --address and its IP address", "last_address", r.last.Hosts[0], "interface", r.last.Interface)
}

func (r *Tracker) location() location {
	r.mu.Lock()
	defer r.mu.Unlock()
	return r.last
}

// Hosts returns the hosts that were found last.
func (r *Tracker) Hosts() []string {
	if r == nil {
		return nil
	}
	if len(r.advertised) > 0 {
		return r.advertised
	}
	return r.location().Hosts
}

// LastMove returns the first host before its last change, and the Unix time at which the change was
// noticed. The host is empty if no change is known.
func (r *Tracker) LastMove() (previous string, unix int64) {
	if r == nil || len(r.advertised) > 0 {
		return "", 0
	}
	l := r.location()
	return l.Previous, l.ChangedUnix
}

// refresh looks up the hosts again, and returns the host to listen on. A machine without a network
// keeps its hosts, so that its plans stay valid.
func (r *Tracker) refresh(ctx context.Context) (listen string, _ error) {
	place, via, err := r.find(ctx)
	r.mu.Lock()
	defer r.mu.Unlock()
	defer r.rebind()
	wasOffline, before := r.isOffline, r.last
	if r.isOffline = errors.Is(err, errOffline); r.isOffline {
		if r.log != nil && !wasOffline {
			r.warnOffline()
		}
		return anyHost, nil
	}
	if err != nil || len(place.Hosts) == 0 {
		return place.Listen, err
	}
	r.last.Setting, r.last.Hosts, r.last.Interface, r.last.IsVirtual = r.setting, place.Hosts, via.Name, via.Virtual
	if len(before.Hosts) > 0 && before.Hosts[0] != place.Hosts[0] {
		r.last.Previous, r.last.ChangedUnix = before.Hosts[0], time.Now().Unix()
	}
	if r.log != nil && (!slices.Equal(before.Hosts, place.Hosts) || before.Interface != via.Name) {
		r.hasChanged = true
		r.save()
	}
	return place.Listen, nil
}

// Follow polls the hosts until ctx ends. After a change it calls changed at every poll until that
// returns true. An interval of 0 means PollInterval.
func (r *Tracker) Follow(ctx context.Context, interval time.Duration, changed func() (done bool)) error {
	if r == nil || r.find == nil {
		return nil
	}
	tick := time.NewTicker(cmp.Or(interval, PollInterval))
	defer tick.Stop()
	last := r.Hosts()
	r.mu.Lock()
	done := !r.hasChanged // the caller may have read the hosts before another caller's poll
	r.mu.Unlock()
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil
		}
		_, _ = r.refresh(ctx)                                    // after an error the hosts stay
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
