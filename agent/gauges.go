// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"
	"context"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/store"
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
	l.Names = a.peerNames.resolve(l.Traffic, a.readNodeName)
	return l
}

const (
	namesRefreshInterval = time.Minute
	namesTimeout         = time.Second
)

// peerNames caches node names by id. A peer without a name is a coordinator, has left, or has not registered yet.
type peerNames struct {
	mu     sync.Mutex
	known  map[string]string
	looked time.Time
}

// resolve returns the names of the peers by id. It reads the record of a new peer at once, and those of the
// peers without a name again after namesRefreshInterval.
func (p *peerNames) resolve(all []transport.Traffic, readName func(ctx context.Context, id string) string) map[string]string {
	p.mu.Lock()
	defer p.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), namesTimeout)
	defer cancel()
	isDue := time.Since(p.looked) >= namesRefreshInterval
	if isDue {
		p.looked = time.Now()
	}
	known, out := map[string]string{}, map[string]string{}
	for _, t := range all {
		id := string(t.Peer)
		if _, isDone := known[id]; isDone {
			continue
		}
		name, wasRead := p.known[id]
		if !wasRead || name == "" && isDue {
			name = readName(ctx, id)
		}
		known[id], out[id] = name, cmp.Or(name, "coordinator")
	}
	p.known = known
	return out
}

// readNodeName returns the name of a registered node, or "".
func (a *Agent) readNodeName(ctx context.Context, id string) string {
	e, err := store.Get(ctx, a.cfg.Store, store.NodeKey(id))
	if err != nil {
		return ""
	}
	return e.Value.GetName()
}
