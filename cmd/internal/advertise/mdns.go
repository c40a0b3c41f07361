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

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/transport/mdns"
)

// serviceKind is the DNS-SD service type that the ComfyUI node pack looks for.
const serviceKind = "_distorch._tcp"

// Announcer announces a coordinator's HTTPS endpoint on the local network by mDNS.
type Announcer struct {
	Config  *config.Config
	Version string
	Log     *slog.Logger
}

// Run announces the current addresses until ctx ends. It returns at once unless the machine was
// given an address for other machines. Nothing depends on the announcement, so errors are only
// logged.
func (c Announcer) Run(ctx context.Context, cluster string, addresses func() []string) {
	if source := c.Config.Origin("address").Source; source == "" || source == "default" || c.Config.Coordinator.NoMDNS || hostport.AllLocal(addresses()) {
		return
	}
	for ctx.Err() == nil {
		now := addresses()
		unchanged, moved := context.WithCancel(ctx)
		go func() {
			defer moved()
			for slices.Equal(now, addresses()) {
				if !backoff.Sleep(ctx, PollInterval) {
					return
				}
			}
		}()
		if err := c.respond(unchanged, cluster, now); err != nil {
			c.Log.Info("cannot announce the coordinator by mDNS", "addresses", now, "reason", err)
		}
		<-unchanged.Done()
	}
}

// respond answers mDNS queries until ctx ends.
func (c Announcer) respond(ctx context.Context, cluster string, addresses []string) error {
	at, err := firstIP(ctx, addresses)
	if err != nil {
		return err
	}
	host := machine.HostName()
	r, err := mdns.New(mdns.Service{
		Instance: "distorch-" + cluster, Kind: serviceKind, Address: at,
		Text: []string{"txtvers=1", "cluster=" + cluster, "host=" + cmp.Or(c.Config.Agent.Name, host, at.Addr().String()), "version=" + c.Version},
	}, c.Log)
	if err != nil {
		return err
	}
	return r.Run(ctx)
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
