// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"cmp"
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"time"

	"github.com/distorch/distorch/transport/mdns"
)

// serviceKind is what ComfyUI's node pack looks for.
const serviceKind = "_distorch._tcp"

// movedEvery is how often the addresses are compared with those announced.
const movedEvery = 5 * time.Second

// announce tells the local network where the HTTPS endpoint is, and where it has
// moved to, until ctx ends, if the machine was given an address for others.
// Nothing depends on it: what goes wrong is logged.
func (c Coordinator) announce(ctx context.Context, cluster string, addresses func() []string) {
	if source := c.Config.Origin("address").Source; source == "" || source == "default" || c.Config.Coordinator.NoMDNS || allLocal(addresses()) {
		return
	}
	for ctx.Err() == nil {
		now := addresses()
		here, moved := context.WithCancel(ctx)
		go func() {
			defer moved()
			for slices.Equal(now, addresses()) {
				select {
				case <-ctx.Done():
					return
				case <-time.After(movedEvery):
				}
			}
		}()
		if err := c.respond(here, cluster, now); err != nil {
			c.Log.Info("not announced to the local network", "addresses", now, "reason", err)
		}
		<-here.Done()
	}
}

// respond answers the local network until ctx ends.
func (c Coordinator) respond(ctx context.Context, cluster string, addresses []string) error {
	at, err := number(ctx, addresses)
	if err != nil {
		return err
	}
	host := displayedHostName()
	r, err := mdns.New(mdns.Service{
		Instance: "distorch-" + cluster, Kind: serviceKind, Address: at,
		Text: []string{"txtvers=1", "cluster=" + cluster, "host=" + cmp.Or(c.Config.Agent.Name, host, at.Addr().String()), "version=" + c.Version},
	}, c.Log)
	if err != nil {
		return err
	}
	return r.Run(ctx)
}

// number is the first address that is one, or that a name has.
func number(ctx context.Context, addresses []string) (netip.AddrPort, error) {
	for _, a := range addresses {
		if at, err := netip.ParseAddrPort(a); err == nil {
			return at, nil
		}
	}
	errs := []error{errors.New("no address is a number")}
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
