// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machine

import (
	"context"
	"log/slog"
	"net"
	"runtime"
	"slices"
	"sync"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// HostLabel is the node label that names the host of an agent.
const HostLabel = "distorch.host"

// Agent identifies an agent on this machine.
type Agent struct {
	ID       string // the node's id
	Host     string // the value of HostLabel
	Explicit bool   // the configuration sets Host, which otherwise is the host name
}

// Threads returns the number of cores divided by the number of agents on this host, including a.
func (a Agent) Threads(ctx context.Context, st *store.Store, log *slog.Logger) int {
	ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
	defer cancel()
	snap, err := store.List(ctx, st, store.Nodes())
	if err != nil {
		log.Warn("cannot list the other agents on this host", "error", err)
	}
	own, err := net.InterfaceAddrs()
	if err != nil {
		log.Debug("cannot list this machine's addresses", "error", err)
	}
	others := 0
	for _, e := range snap.Entries {
		if a.sharesHost(e.Value, lookupHost(ctx, e.Value.GetAddress()), own) {
			others++
		}
	}
	return max(1, cores()/(others+1))
}

// cores returns the number of cores that this process may use.
var cores = sync.OnceValue(func() int { return runtime.GOMAXPROCS(0) })

// networkThreads is how many threads the Go scheduler gets in addition to those that compute.
const networkThreads = 4

// ReserveNetworkThreads raises GOMAXPROCS so that network input is read promptly while all cores
// compute. The operating system switches threads within a millisecond, whereas the Go scheduler
// preempts a goroutine only every 10 ms.
func ReserveNetworkThreads(threads int) { runtime.GOMAXPROCS(max(cores(), threads) + networkThreads) }

// lookupHost returns the IP addresses of the host of an address, or nil if it cannot be resolved.
func lookupHost(ctx context.Context, address string) []net.IPAddr {
	host, _, err := net.SplitHostPort(address)
	if err != nil {
		return nil
	}
	ips, err := net.DefaultResolver.LookupIPAddr(ctx, host)
	if err != nil {
		return nil
	}
	return ips
}

// sharesHost reports whether r is the record of another agent on this host. That agent has the
// addresses at, and this host has the addresses own. Machines often have equal host names, so the
// addresses must match too, unless the label was set explicitly.
func (a Agent) sharesHost(r *pb.NodeRecord, at []net.IPAddr, own []net.Addr) bool {
	if r.GetId() == a.ID || a.Host == "" || r.GetLabels()[HostLabel] != a.Host {
		return false
	}
	return a.Explicit || len(at) == 0 || len(own) == 0 || slices.ContainsFunc(at, func(ip net.IPAddr) bool {
		return ip.IP.IsLoopback() || slices.ContainsFunc(own, func(a net.Addr) bool {
			n, ok := a.(*net.IPNet)
			return ok && n.IP.Equal(ip.IP)
		})
	})
}
