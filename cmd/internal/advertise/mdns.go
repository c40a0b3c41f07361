// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package advertise

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/transport/mdns"
)

// serviceKind is the DNS-SD service type that agents and the ComfyUI node pack look for.
const serviceKind = "_distorch._tcp"

// Announcer announces a coordinator's HTTPS endpoint on the local network by mDNS.
type Announcer struct {
	Config  *config.Config
	Version string
	Log     *slog.Logger
}

// Run announces the current addresses until ctx ends. It returns at once unless the machine was
// given an address for other machines. After an error it retries, because the network may come later.
func (c Announcer) Run(ctx context.Context, cluster string, addresses func() []string) {
	c.announce(ctx, addresses, func(at netip.AddrPort) mdns.Service {
		host := cmp.Or(c.Config.Agent.Name, machine.HostName(), at.Addr().String())
		return mdns.Service{
			Instance: "distorch-" + cluster, Kind: serviceKind, Address: at,
			Text: []string{"txtvers=1", "cluster=" + cluster, "host=" + host, "version=" + c.Version},
		}
	})
}

// announce implements Run for any service. describe returns the service at the current address.
func (c Announcer) announce(ctx context.Context, addresses func() []string, describe func(netip.AddrPort) mdns.Service) {
	if source := c.Config.Origin("address").Source; source == "" || source == "default" || c.Config.Coordinator.NoMDNS || hostport.AllLocal(addresses()) {
		return
	}
	for logged := ""; ctx.Err() == nil; {
		if err := c.respond(ctx, addresses, describe); err != nil {
			if err.Error() != logged {
				logged = err.Error()
				c.Log.Info("cannot announce the coordinator by mDNS", "addresses", addresses(), "reason", err)
			}
			backoff.Sleep(ctx, PollInterval)
		}
	}
}

// Search returns the addresses that claim by mDNS to be coordinators of a cluster. They are not
// authenticated.
func Search(ctx context.Context, cluster string) (addresses []string, _ error) {
	found, err := mdns.Query(ctx, serviceKind, "cluster="+cluster)
	for _, at := range found {
		addresses = append(addresses, at.String())
	}
	return addresses, err
}

// respond answers mDNS queries until ctx ends, or the addresses or their interface change.
func (c Announcer) respond(ctx context.Context, addresses func() []string, describe func(netip.AddrPort) mdns.Service) error {
	announced := addresses()
	at, err := firstIP(ctx, announced)
	if err != nil {
		return err
	}
	r, err := mdns.New(describe(at), c.Log)
	if err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	ended := make(chan error, 1)
	go func() {
		defer stop()
		ended <- r.Run(ctx)
	}()
	for waited := time.Second; backoff.Sleep(ctx, time.Second); waited += time.Second {
		if !slices.Equal(announced, addresses()) || waited%PollInterval == 0 && r.IsStale() { // only IsStale needs system calls
			break
		}
	}
	stop()
	return <-ended
}

// firstIP returns the first numeric address or, without one, the first that resolves.
func firstIP(ctx context.Context, addresses []string) (netip.AddrPort, error) {
	for _, a := range addresses {
		if at, err := netip.ParseAddrPort(a); err == nil {
			return at, nil
		}
	}
	errs := []error{errors.New("no address resolves to an IP address")}
	for _, a := range addresses {
		host, port, err := net.SplitHostPort(a)
		if err != nil {
			errs = append(errs, err)
			continue
		}
		found, err := net.DefaultResolver.LookupNetIP(ctx, "ip", host)
		if err != nil || len(found) == 0 {
			errs = append(errs, err)
			continue
		}
		return netip.ParseAddrPort(net.JoinHostPort(found[0].Unmap().String(), port))
	}
	return netip.AddrPort{}, errors.Join(errs...)
}
