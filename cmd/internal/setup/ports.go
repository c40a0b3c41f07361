// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/transport/address"
)

// portProbeTimeout limits a connection to one of this PC's own addresses.
const portProbeTimeout = 500 * time.Millisecond

// listPortGroups returns the keys of a role's listen addresses. The ports of one group are replaced together. A paired
// PC searches for its coordinator only while etcd does not answer, so it would miss the other port's change.
func listPortGroups(role flow.Role) [][]string {
	groups := [][]string{{advertise.AgentListen}}
	if role == flow.First {
		groups = append(groups, []string{advertise.CoordinatorListen, advertise.EtcdListen})
	}
	return groups
}

// findListenAddress returns the child's listen address for a key, before its host follows the PC's address.
func (s *localSystem) findListenAddress(key string) string {
	cfg := *s.Config
	advertise.LoadPorts(cfg.DataDir).Apply(&cfg)
	return *advertise.ListenAddresses(&cfg)[key]
}

func parsePort(listen string) uint16 {
	_, text, _ := net.SplitHostPort(listen)    //nolint:errcheck // The configuration is validated.
	port, _ := strconv.ParseUint(text, 10, 16) //nolint:errcheck // The same holds here.
	return uint16(port)
}

// replaceTakenPorts saves replacements for the default ports that other programs use. isBlocked is true if the child
// cannot start. A port that the user has chosen is never replaced.
func (s *localSystem) replaceTakenPorts(ctx context.Context, role flow.Role) (_ childExit, isBlocked bool) {
	for _, group := range listPortGroups(role) {
		var replaceable []string
		var takenPort uint16
		for _, key := range group {
			port := parsePort(s.findListenAddress(key))
			switch {
			case !s.isConfigured(key) && !s.HasSavedNetwork:
				replaceable = append(replaceable, key)
				if isPortTaken(ctx, port) {
					takenPort = port
				}
			case !canListen(ctx, port):
				fix := "Close that program, or choose another port in the environment variable " + config.Env(key) + "."
				return describeTakenPort(port, fix), true
			}
		}
		if takenPort == 0 || ctx.Err() != nil {
			continue
		}
		ports := advertise.LoadPorts(s.Config.DataDir)
		if !chooseFreePorts(ctx, replaceable, ports) {
			const fix = "The ports that could replace it are taken too. Close that program, or restart the PC."
			return describeTakenPort(takenPort, fix), true
		}
		if err := ports.Save(s.Config.DataDir); err != nil {
			return newExit(exitBlocked, "Cannot save the new ports: "+err.Error(), toSentence(writeAdvice)), true
		}
		s.Log.Warn("another program has taken a port, so distorch uses other ones", "taken", takenPort, "ports", ports)
	}
	return childExit{}, false
}

func describeTakenPort(port uint16, fix string) childExit {
	what := "TCP port " + strconv.Itoa(int(port)) + " is taken by another program, or reserved by the system."
	return newExit(exitBlocked, what, fix)
}

// chooseFreePorts sets the ports of the keys to their defaults plus one common offset, and reports whether it found
// one. The defaults themselves come last, because the program that once took them may start again.
func chooseFreePorts(ctx context.Context, keys []string, ports advertise.Ports) bool {
	cfg := config.Default()
	defaults := advertise.ListenAddresses(&cfg)
	for _, offset := range append(advertise.ListPortOffsets(), 0) {
		for _, key := range keys {
			ports[key] = parsePort(*defaults[key]) + offset
		}
		if !slices.ContainsFunc(keys, func(key string) bool { return isPortTaken(ctx, ports[key]) }) {
			return true
		}
	}
	return false
}

// listReplacedPorts returns the ports of a role that differ from the defaults because of a replacement.
func (s *localSystem) listReplacedPorts(role flow.Role) (ports []int) {
	configured := advertise.ListenAddresses(s.Config)
	for _, key := range slices.Concat(listPortGroups(role)...) {
		if listen := s.findListenAddress(key); listen != *configured[key] {
			ports = append(ports, int(parsePort(listen)))
		}
	}
	return ports
}

// canListen tests a port on loopback, where listening shows no firewall prompt.
func canListen(ctx context.Context, port uint16) bool {
	listener, err := network.ListenConfig{}.Listen(ctx, "tcp", "127.0.0.1:"+strconv.Itoa(int(port)))
	if err == nil {
		_ = listener.Close() // It has accepted nothing.
	}
	return err == nil
}

// isPortTaken reports whether a port is reserved, or another program listens on it at one of this PC's IPv4 addresses.
// It also connects, because Windows and macOS allow a listener on loopback beside one on all addresses.
func isPortTaken(ctx context.Context, port uint16) bool {
	if !canListen(ctx, port) {
		return true
	}
	hosts := []netip.Addr{netip.MustParseAddr(loopbackAddress)}
	if machine, err := address.This(); err == nil && network.From(ctx) == nil {
		hosts = append(hosts, machine.Numbers()...)
	}
	var hasAnswered atomic.Bool
	var probes sync.WaitGroup
	for _, host := range slices.DeleteFunc(hosts, netip.Addr.Is6) {
		probes.Go(func() {
			dialer := network.Dialer{Timeout: portProbeTimeout}
			if conn, err := dialer.DialContext(ctx, "tcp", netip.AddrPortFrom(host, port).String()); err == nil {
				hasAnswered.Store(true)
				_ = conn.Close() // Nothing was sent.
			}
		})
	}
	probes.Wait()
	return hasAnswered.Load()
}
