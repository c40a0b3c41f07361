// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"time"

	"github.com/distorch/distorch/coordinator/internal/blocktables"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/history"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/coordinator/internal/streamhost"
	"github.com/distorch/distorch/internal/base/panics"
)

// newCoordinator connects the subsystems, each after those that it uses. It starts no goroutine.
func newCoordinator(cfg Config, state *clusterstate.Follower, cache *modelcache.Cache) *Coordinator {
	c := &Coordinator{cfg: cfg, state: state, cache: cache, tables: &blocktables.Cache{}, presence: &presenceTracker{local: cfg.Beside}}
	c.agents = callbacks{&c.cfg}
	c.headers = newHeaderReader(c.agents)
	c.monitor = monitor.New(monitor.Config{
		Store: cfg.Store, State: c.state, Agents: c.agents, Events: cfg.Events, Log: cfg.Log, Now: time.Now,
		Ask: cfg.Ask, Gossip: cfg.Gossip, Coordinators: cfg.Coordinators, RefusesConnections: cfg.Deserted,
	})
	graphs, indexer := &convert.ModelCache{}, &modelfiles.Indexer{}
	address := func() string { return cfg.Addresses()[0] } // by which other machines know this coordinator

	c.reader = &stateReader{store: cfg.Store, state: c.state}
	c.snapshots = &snapshotter{
		graphs: graphs, tables: c.tables, presence: c.presence, monitor: c.monitor, cache: c.cache,
		guard: &panics.Guard{Log: cfg.Log, Process: "the coordinator"},
	}
	stats := &statsReader{agents: c.agents, monitor: c.monitor, log: cfg.Log}
	c.statuses = &statusReporter{
		reader: c.reader, snapshots: c.snapshots, stats: stats, store: cfg.Store, state: c.state,
		graphs: graphs, tables: c.tables, indexer: indexer, monitor: c.monitor, cache: c.cache,
	}
	c.nodeFiles = &nodeFiles{reader: c.reader, agents: c.agents, log: cfg.Log}
	c.catalog = &modelCatalog{reader: c.reader, nodeFiles: c.nodeFiles, graphs: graphs, indexer: indexer}
	c.proposer = &proposer{
		reader: c.reader, snapshots: c.snapshots, nodeFiles: c.nodeFiles, store: cfg.Store, agents: c.agents,
		tables: c.tables, indexer: indexer,
	}
	c.deployer = &deployer{reader: c.reader, proposer: c.proposer, store: cfg.Store, cache: c.cache, log: cfg.Log}
	c.loras = &clientLoRAs{proposer: c.proposer, store: cfg.Store, log: cfg.Log}
	c.acquirer = &acquirer{
		reader: c.reader, snapshots: c.snapshots, statuses: c.statuses, proposer: c.proposer, deployer: c.deployer,
		agents: c.agents, graphs: graphs, tables: c.tables, indexer: indexer, headers: c.headers,
		cache: c.cache, log: cfg.Log,
	}
	c.streamHosts = &streamhost.Pool{Store: cfg.Store, State: c.state, Cache: c.cache, Snapshot: c.snapshots.snapshot, Log: cfg.Log}
	c.cordons = &cordonService{reader: c.reader, snapshots: c.snapshots, stats: stats, store: cfg.Store, events: cfg.Events}
	kubernetes := &kubernetesCordons{store: cfg.Store, state: c.state, outOfService: cfg.OutOfService, events: cfg.Events, log: cfg.Log}
	c.nodes = &nodeService{reader: c.reader, store: cfg.Store, agents: c.agents, monitor: c.monitor, events: cfg.Events}
	c.machines = &clientMachines{reader: c.reader, store: cfg.Store, addresses: cfg.Addresses, localNode: cfg.Beside}
	c.tokens = &tokenService{
		store: cfg.Store, credentials: cfg.Credentials, addresses: cfg.Addresses, caution: cfg.Caution, events: cfg.Events,
		log: cfg.Log,
	}
	c.comfy = &comfyRegistry{store: cfg.Store, workers: cfg.Comfy, log: cfg.Log}
	c.eventLog = &eventService{
		store: cfg.Store, state: c.state, history: history.New(), journal: cfg.Journal, address: address,
		readRemote: cfg.Tell, log: cfg.Log,
	}
	departures := &departureRecorder{store: cfg.Store, presence: c.presence, gossip: cfg.Gossip, events: cfg.Events}
	writer := &planWriter{events: cfg.Events, log: cfg.Log}
	c.leader = &leaderLoop{
		snapshots: c.snapshots, stats: stats, statuses: c.statuses, kubernetes: kubernetes, departures: departures,
		writer: writer, store: cfg.Store, agents: c.agents, state: c.state, presence: c.presence, monitor: c.monitor,
		cache: c.cache, address: address, leaseTTL: cfg.LeaseTTL, inUse: cfg.InUse, events: cfg.Events,
		log: cfg.Log, changed: make(chan struct{}, 1),
	}
	return c
}
