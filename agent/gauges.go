// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
)

// Levels is a snapshot of a node's gauges, for metrics.
type Levels struct {
	Devices []DeviceLevel
	Queues  []serve.Queue
	Groups  []serve.Sharing
	Traffic []transport.Traffic
	Names   map[string]string // of the peers in Traffic, by id
}

// DeviceLevel is the memory account of a device.
type DeviceLevel struct {
	Name                    string
	Used, Peak, Limit, Lent tensor.Bytes
}

// Levels returns the current gauges. It reads the store only to find the names of new peers.
func (a *Agent) Levels() Levels {
	l := Levels{Queues: a.serve.Queues(), Groups: a.serve.Groups(), Traffic: a.node.Host().Traffic()}
	for _, u := range a.devices {
		s, err := u.open()
		if err != nil {
			continue // it is lost
		}
		d := DeviceLevel{Name: string(u.info.ID), Lent: a.serve.Lent(string(u.info.ID))}
		d.Used, d.Peak, d.Limit = s.Account()
		l.Devices = append(l.Devices, d)
	}
	l.Names = a.peerNames.resolve(l.Traffic, a.otherNodes)
	return l
}

const (
	namesRefreshInterval = time.Minute
	namesTimeout         = time.Second
)

// peerNames caches node names by id. A peer without a name is a coordinator or has left.
type peerNames struct {
	mu     sync.Mutex
	known  map[string]string
	looked time.Time
}

func (p *peerNames) resolve(all []transport.Traffic, members func(context.Context) ([]*pb.NodeRecord, error)) map[string]string {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, t := range all {
		if p.known[string(t.Peer)] != "" || time.Since(p.looked) < namesRefreshInterval {
			continue
		}
		p.looked = time.Now()
		ctx, cancel := context.WithTimeout(context.Background(), namesTimeout)
		if all, err := members(ctx); err == nil {
			p.known = map[string]string{}
			for _, m := range all {
				p.known[m.Id] = m.Name
			}
		}
		cancel()
	}
	out := maps.Clone(p.known)
	if out == nil {
		out = map[string]string{}
	}
	for _, t := range all {
		if out[string(t.Peer)] == "" {
			out[string(t.Peer)] = "coordinator"
		}
	}
	return out
}
