// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"path/filepath"
	"slices"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/clusterdoctor"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/farm"
	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/cmd/internal/revocation"
	"github.com/distorch/distorch/cmd/internal/support"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/migrate"
	"github.com/distorch/distorch/coordinator/patches"
	"github.com/distorch/distorch/coordinator/web"
	"github.com/distorch/distorch/internal/base/awake"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/internal/base/spool"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/gossip"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// Coordinator runs a coordinator, with an embedded etcd unless the configuration names an external
// one.
type Coordinator struct {
	Config  *config.Config
	Dir     identity.Dir
	Version string
	Log     *slog.Logger
	Reach   *advertise.Tracker // may be nil
	// ComfyListening is called before Ready with the address of the ComfyUI remote worker endpoint, or "". It may be nil.
	ComfyListening func(address string)
	// Ready is called once with the address, when all parts are serving.
	Ready func(ctx context.Context, address string)
	// Started receives the readiness check. It may be nil.
	Started func(check func(context.Context) error)
	// Brought receives the service for clients' LoRAs once the coordinator runs. It is for tests.
	Brought func(*patches.Patches)
	// Drain is closed for a graceful stop: the coordinator accepts no more forwards and ends when
	// those in flight are answered. It may be nil.
	Drain <-chan struct{}
	// Metrics are the process's metrics. They may be nil.
	Metrics *metrics.Metrics
	// Agent reports that this machine's agent starts in this process, after the coordinator.
	Agent bool
	// Volatile trades etcd's durability for speed; for tests.
	Volatile bool

	pod string // the name of its pod in Kubernetes; empty: the machine's. For tests.
}

// The names of the identities that `distorch up` creates.
const (
	coordinatorName = "coordinator"
	operatorName    = "operator"
	etcdName        = "etcd"
)

// identities loads the cluster's CA and this machine's certificates, and creates those that are
// missing.
func (c Coordinator) identities(now time.Time) (*identity.CA, *identity.Credentials, error) {
	if folder := c.Config.Coordinator.CADir; folder != "" {
		if err := c.Dir.UseAuthority(folder, now); err != nil {
			return nil, nil, err
		}
	}
	ca, err := c.Dir.InitCluster(now)
	if err != nil {
		return nil, nil, err
	}
	creds, err := c.Dir.Ensure(ca, identity.SlotCoordinator, identity.Subject{Role: identity.RoleCoordinator, Name: coordinatorName, Hosts: c.webHosts()}, now)
	if err != nil {
		return nil, nil, err
	}
	if _, err := c.Dir.Ensure(ca, identity.SlotOperator, identity.Subject{Role: identity.RoleOperator, Name: operatorName}, now); err != nil {
		return nil, nil, err
	}
	etcd := c.Config.Coordinator.Etcd
	hosts := hostport.Union([]string{"127.0.0.1", "::1", "localhost", identity.EtcdHost},
		hostport.Union(hostport.Hosts(append([]string{etcd.ClientListen}, etcd.Advertise...)), c.hosts()))
	_, err = c.Dir.Ensure(ca, identity.SlotEtcd, identity.Subject{Role: identity.RoleEtcd, Name: etcdName, Hosts: hosts}, now)
	return ca, creds, err
}

// webHosts returns the host names that clients of the HTTPS endpoint may use for this machine.
func (c Coordinator) webHosts() []string {
	hosts := hostport.Union(hostport.Hosts([]string{c.Config.Coordinator.Listen}), c.hosts())
	return hostport.Union([]string{identity.WebHost, "localhost", "127.0.0.1", "::1"}, slices.DeleteFunc(hosts, hostport.IsUnspecified))
}

// hosts returns the hosts at which other machines reach this one.
func (c Coordinator) hosts() []string {
	return hostport.Union(hostport.Hosts(c.Config.Coordinator.Advertise), c.Reach.Hosts())
}

// Run blocks until ctx ends or the coordinator is drained. The parts stop in the reverse order of
// their start.
func (c Coordinator) Run(ctx context.Context) error {
	var running atomic.Pointer[shutdown]
	finish := func(ctx context.Context) {
		if e := running.Load(); e != nil {
			c.finish(ctx, e)
		}
	}
	err := runUntilDrained(ctx, c.Drain, c.Config.StopWithin, finish, func(ctx context.Context) error { return c.run(ctx, &running) })
	if e := running.Load(); e != nil && e.resigned.Load() && errors.Is(err, store.ErrRemoved) {
		return nil
	}
	return err
}

// localAgentID returns the id of the agent in this process, or "" if there is none or it has not
// joined yet.
func (c Coordinator) localAgentID() string {
	own, err := c.Dir.Load(identity.SlotNode)
	if !c.Agent || err != nil {
		return ""
	}
	return own.Self().ID
}

func (c Coordinator) run(ctx context.Context, running *atomic.Pointer[shutdown]) (err error) {
	ca, creds, err := c.identities(time.Now())
	if err != nil {
		return machine.ExplainFullDisk(c.Dir, err)
	}
	members, err := ha.NewMembership(c.Dir, creds, c.Log)
	if err != nil {
		return err
	}
	c.Reach.Start(c.Log)
	c.started(waitingForState)
	etcd, st, stop, err := c.state(ctx, ca, members)
	defer func() { err = errors.Join(err, stop()) }()
	if err == nil {
		_, err = ha.AwaitStore(ctx, c.Log, func(ctx context.Context) (*store.Store, error) {
			return st, c.migration(st, members).Start(ctx)
		})
	}
	if err != nil && ctx.Err() != nil {
		return nil // stopped while it waited
	}
	if err != nil {
		return err
	}
	return c.wire(ctx, ca, members, st, etcd, running)
}

func (c Coordinator) migration(st *store.Store, members *ha.Membership) migrate.State {
	return migrate.State{Store: st, Self: members.Credentials().Self().ID, Release: c.Version, Log: c.Log}
}

// wire builds the parts on an open store, whose etcd listens at etcd, and runs them until ctx ends.
func (c Coordinator) wire(ctx context.Context, ca *identity.CA, members *ha.Membership, st *store.Store, etcd string, running *atomic.Pointer[shutdown]) (err error) {
	creds := members.Credentials()
	revoked := &revocation.List{Store: st, Dir: c.Dir, Credentials: creds, Log: c.Log, Report: (&coordinator.Removals{Store: st}).Repeat}
	if err := revoked.Load(); err != nil {
		return err
	}
	var co *coordinator.Coordinator // set before the node runs
	api, accounts, err := kubernetes.Admission(c.Config.Kubernetes, st, c.Log)
	if err != nil {
		return err
	}
	n, err := c.openNode(ctx, ca, creds, st, etcd, members, accounts, func(e gossip.Event) {
		if e.Kind == gossip.Failed {
			co.Suspect(e.Member.Meta.ID)
		}
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, n.Close()) }()
	members.SetProber(&ha.Prober{Self: n.ID(), Address: n.Address, Ask: n.Gossip().Ask, Members: n.Gossip().Members})
	cluster := func() identity.Cluster { return members.Addresses(c.ownAddresses(ca, n, etcd, members)) }
	publisher := &ha.Publisher{
		Members: members, Node: n, Store: st, Hosts: c.Reach, Etcd: etcd, LeaseTTL: c.Config.Coordinator.LeaseTTL, Cluster: cluster,
		Save: func() error { return c.saveAddresses(cluster(), n, etcd, members) },
	}
	if err := publisher.Save(); err != nil {
		return machine.ExplainFullDisk(c.Dir, err)
	}
	sink, journal, end := newEventJournal(c.Metrics, c.Log)
	defer end()
	ui, err := c.openFarm(ctx, ca, members, st, n, sink)
	if err != nil {
		return err
	}
	defer ui.Close()
	cfg := coordinator.Config{
		Events: sink, Journal: journal, Tell: eventReader(n, creds), HistoryDir: filepath.Join(c.Dir.Path(), "history"),
		Comfy: ui, Store: st, Credentials: creds, Version: c.Version, Log: c.Log,
		Addresses:    func() []string { return tokenAddresses(hostport.Union(c.addresses(n), cluster().Coordinators)) },
		Coordinators: members.Records,
		Caution:      func(joining bool) string { return advertise.TokenWarning(cluster(), joining) },
		LeaseTTL:     min(c.Config.Coordinator.LeaseTTL, ha.LeaderLease), OutOfService: kubernetes.UnschedulableNodes(api, st),
		Deserted: ha.RefusesConnections, Ask: n.Gossip().Ask, Gossip: n.Gossip().State,
		Beside: c.localAgentID(), LocalNode: c.localAgentID,
	}
	var ep *endpoint.Server
	cfg.InUse = func(deployment string, timeout time.Duration) bool { return ep.InUse(deployment, timeout) }
	cfg.IdleModelTimeout = c.Config.Coordinator.IdleModelTimeout
	setAgentCallbacks(n, &cfg)
	co, err = coordinator.New(cfg)
	if err != nil {
		return err
	}
	results, err := spool.Open(filepath.Join(c.Dir.Path(), "results"), web.DefaultMemoryBytes)
	if err != nil {
		return err
	}
	relay := ha.NewRelay(members, results)
	defer relay.Close()
	ep, err = endpoint.New(endpoint.Config{
		Driven: relay.Forward, CutOff: members.IsPartitioned, Results: results,
		Plans: co, Blame: co.Blame, Events: sink, Transport: n.Host(), Address: n.Address, Log: c.Log, Silence: c.Config.Transport.SilenceLimit, Allow: authorizeRun,
		Hello: &pb.Hello{
			Node: n.ID(), Incarnation: n.Incarnation(),
			ProtocolMin: protocol.Version, ProtocolMax: protocol.Version,
		},
	})
	if err != nil {
		return err
	}
	clients, dashboard := web.NewDirectory(), web.Dashboard{Store: st, FileCache: co.FileCacheServer(), ReadLog: nodeCollector(n)}
	dashboard.Doctor, dashboard.Coordinators = clusterdoctor.Dashboard{Control: co}, members.Service(st).ListCoordinators
	if dashboard.Page, err = c.openPage(ctx); err != nil {
		return err
	}
	defer closePage(dashboard.Page)
	dashboard.PeerActivities = relay.Activities
	loras, ws, err := c.newWebServer(co, ep, ui, clients, cfg.Addresses, dashboard, relay)
	if err != nil {
		return machine.ExplainFullDisk(c.Dir, err)
	}
	running.Store(&shutdown{endpoint: ep, web: ws, api: api, members: members})
	ui.SetCoordinator(co)
	defer c.registerMetrics(co, n, ep, ui, !c.hasExternalEtcd())()
	p := parts{
		co: co, revoked: revoked, node: n, store: st, members: members, clients: clients, ui: ui, endpoint: ep, loras: loras, web: ws,
		own:       func() identity.Cluster { return c.ownAddresses(ca, n, etcd, members) },
		publisher: publisher, api: api, service: members.Service(st),
	}
	p.registerServices(c.Config, c.newPairingService(p))
	return c.serve(ctx, p)
}

// registerMetrics registers the coordinator's metrics, if they are served, and returns the
// function that unregisters them.
func (c Coordinator) registerMetrics(co *coordinator.Coordinator, n *node.Node, ep *endpoint.Server, ui *farm.Farm, embedsEtcd bool) (unregister func()) {
	if c.Metrics == nil {
		return func() {}
	}
	unregister = c.Metrics.Coordinator(co, n.Host(), ep.Open, ui.Gauges)
	if embedsEtcd {
		c.Metrics.Etcd()
	}
	return unregister
}

// newWebServer creates the HTTPS endpoint and the service for clients' LoRAs.
func (c Coordinator) newWebServer(co *coordinator.Coordinator, ep *endpoint.Server, ui *farm.Farm, clients *web.Directory, all func() []string, dashboard web.Dashboard, relay *ha.Relay) (*patches.Patches, *web.Server, error) {
	brought, err := patches.New(patches.Config{
		Deployments: co, Dir: filepath.Join(c.Dir.Path(), "patches", "kept"), InUse: ep.LoRAsInUse, Log: c.Log,
		UploadLimit: int64(c.Config.Uploads.Storage), UploadQuota: int64(c.Config.Uploads.ClientQuota),
	})
	if err != nil {
		return nil, nil, err
	}
	ws, err := web.New(web.Config{
		Control: co, Forwards: ep, Clients: clients, BlobDir: filepath.Join(c.Dir.Path(), "blobs"), LoRAs: brought, Log: c.Log, Coordinators: all,
		Dashboard: dashboard, Farm: ui, Results: ep.Results(), Uploads: brought.Uploads(), LocalNode: c.localAgentID,
		Streams: web.Streams{Open: web.StreamOpener(co, ep), EncodeText: ui.EncodeText, Peers: relay.Streams},
	})
	return brought, ws, err
}

// parts are the running parts of a coordinator.
type parts struct {
	co        *coordinator.Coordinator
	revoked   *revocation.List
	node      *node.Node
	store     *store.Store
	members   *ha.Membership
	clients   *web.Directory
	ui        *farm.Farm
	endpoint  *endpoint.Server
	loras     *patches.Patches
	web       *web.Server
	publisher *ha.Publisher
	own       func() identity.Cluster // this coordinator's addresses
	api       *kubernetes.API         // nil outside Kubernetes
	service   *coordinator.Council
}

// registerServices registers the gRPC services on the node's port.
func (p parts) registerServices(cfg *config.Config, pairing pb.PairingServer) {
	to := p.node.Server()
	pb.RegisterControlServer(to, p.co)
	pb.RegisterQualityServer(to, p.co.QualityServer())
	pb.RegisterFileCacheServer(to, p.co.FileCacheServer())
	pb.RegisterPageServer(to, p.web.LinkService())
	pb.RegisterPairingServer(to, pairing)
	pb.RegisterStreamsServer(to, p.web.StreamService())
	pb.RegisterDispatcherServer(to, p.ui.Service())
	pb.RegisterPatchesServer(to, p.loras)
	pb.RegisterDirectoryServer(to, &coordinator.Directory{
		Cluster: p.publisher.ForCaller, Left: p.co.Staying,
		Machine: kubernetes.MachineLabels(p.api, p.store), Keep: kubernetes.CalibrationStore(p.store),
	})
	pb.RegisterProbesServer(to, &coordinator.Probes{Coordinator: p.co})
	pb.RegisterRemovalsServer(to, &coordinator.Removals{Store: p.store})
	pb.RegisterEndpointServer(to, p.endpoint)
	pb.RegisterEndpointStreamServer(to, p.endpoint.StreamService())
	pb.RegisterActivityServiceServer(to, &ha.ActivityService{Marshal: p.endpoint.MarshalActivities})
	pb.RegisterCoordinatorsServer(to, p.service)
	pb.RegisterSupportServer(to, &support.Server{Config: cfg, Relay: p.relayCollect})
}

func (c Coordinator) started(check func(context.Context) error) {
	if c.Started != nil {
		c.Started(check)
	}
}

// serve runs the parts until ctx ends or one of them fails.
func (c Coordinator) serve(ctx context.Context, p parts) error {
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { return p.co.Run(gctx) })
	g.Go(func() error { return p.store.GuardStorageVersion(gctx) })
	g.Go(func() error { c.migration(p.store, p.members).Run(gctx); return nil })
	g.Go(func() error { return p.revoked.Run(gctx) })
	g.Go(func() error { return p.publisher.Run(gctx) })
	g.Go(func() error { return kubernetes.CollectNodes(gctx, p.api, p.store, c.Log) })
	g.Go(func() error { return p.service.Run(gctx) })
	g.Go(func() error { return p.members.Follow(gctx, p.store) })
	g.Go(func() error {
		return p.members.Run(gctx, p.store, func() *pb.CoordinatorRecord { return c.record(p.node, p.own()) })
	})
	g.Go(func() error { return p.clients.Run(gctx, p.store) })
	g.Go(func() error {
		// Callers must wait until now, or a client would seem unknown and a deployment missing.
		if !awaitAll(gctx, p.co.Loaded(), p.clients.Loaded()) {
			return nil
		}
		g.Go(func() error { return p.node.Run(gctx) })
		g.Go(func() error { return p.ui.Run(gctx) })
		g.Go(func() error { return p.endpoint.Run(gctx) })
		g.Go(func() error { return p.loras.Run(gctx) })
		if c.Config.KeepAwake {
			g.Go(func() error { awake.While(gctx, func() bool { return len(p.endpoint.Open()) > 0 }, c.Log); return nil })
		}
		if c.Brought != nil {
			c.Brought(p.loras)
		}
		g.Go(func() error { return p.web.Run(gctx, p.node.Web()) })
		if !c.hasExternalEtcd() {
			g.Go(func() error {
				return backup.Periodic{Dir: c.Dir, Store: p.store, Version: c.Version, Log: c.Log}.Run(gctx)
			})
		}
		g.Go(func() error {
			advertise.Announcer{Config: c.Config, Version: c.Version, Log: c.Log}.Run(gctx, p.own().ID, func() []string { return c.addresses(p.node) })
			return nil
		})
		c.started(func(ctx context.Context) error {
			if p.endpoint.Draining() {
				return errStopping
			}
			return checkLeader(ctx, p.store)
		})
		if c.Ready != nil {
			g.Go(func() error { c.Ready(gctx, p.node.Address()); return nil })
		}
		return nil
	})
	return g.Wait()
}

// awaitAll waits until all channels are closed. It returns false if ctx ends first.
func awaitAll(ctx context.Context, all ...<-chan struct{}) bool {
	for _, c := range all {
		select {
		case <-c:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// checkLeader returns an error unless the cluster's state can be read and has a leader.
func checkLeader(ctx context.Context, st *store.Store) error {
	_, err := st.Leader(ctx)
	if errors.Is(err, store.ErrNotFound) {
		return errors.New("no coordinator is the leader yet")
	}
	return err
}

// authorizeRun admits clients, operators and relaying coordinators to the endpoint.
func authorizeRun(ctx context.Context) error {
	if _, ok := coordinator.Client(ctx); ok {
		return nil
	}
	p, err := identity.PeerFromContext(ctx)
	if err != nil {
		return status.Error(codes.Unauthenticated, err.Error())
	}
	if p.Role != identity.RoleOperator && p.Role != identity.RoleClient && p.Role != identity.RoleCoordinator { // a coordinator relays forwards
		return status.Errorf(codes.PermissionDenied, "%s may not run a deployment; use an operator's or a client's identity", p)
	}
	return nil
}

// addresses returns the addresses at which other machines reach this coordinator.
func (c Coordinator) addresses(n *node.Node) []string {
	return c.Reach.Addresses(c.Config.Coordinator.Advertise, n.Address())
}

// ownAddresses returns the addresses of this coordinator and of its etcd, which listens at etcd.
func (c Coordinator) ownAddresses(ca *identity.CA, n *node.Node, etcd string, members *ha.Membership) identity.Cluster {
	var urls []string
	if c.hasExternalEtcd() || members.IsVoter() {
		urls = hostport.URLs(c.Reach.Addresses(c.Config.Coordinator.Etcd.Advertise, etcd))
	}
	return identity.Cluster{ID: ca.Cluster(), Etcd: urls, Coordinators: c.addresses(n)}
}

// maxTokenAddresses is how many addresses fit into a token.
const maxTokenAddresses = 8

// tokenAddresses returns as many addresses as fit into a token.
func tokenAddresses(addresses []string) []string {
	return addresses[:min(len(addresses), maxTokenAddresses)]
}

// saveAddresses saves the cluster's addresses for this machine's agent and commands. Loopback comes
// first, because not every network routes back to its own machine. The own etcd is listed only there,
// because its client spreads calls over all endpoints and would stall without a network.
func (c Coordinator) saveAddresses(cluster identity.Cluster, n *node.Node, etcd string, members *ha.Membership) error {
	cluster.Etcd = hostport.Union(c.localEtcd(etcd, members), members.Peers(cluster.ID).Etcd)
	cluster.Coordinators = hostport.Union([]string{hostport.Loopback(n.Listening())}, cluster.Coordinators)
	return errors.Join(c.Dir.SaveCluster(cluster), ha.SavePeers(c.Dir, members.Peers(cluster.ID)))
}

// openNode opens the coordinator's port, which also serves joins.
func (c Coordinator) openNode(ctx context.Context, ca *identity.CA, creds *identity.Credentials, st *store.Store, etcd string, members *ha.Membership, accounts identity.Accounts, events func(gossip.Event)) (*node.Node, error) {
	key, err := c.Dir.GossipKey()
	if err != nil {
		return nil, err
	}
	var n *node.Node
	join, err := identity.NewJoinServer(identity.JoinConfig{
		CA: ca, Tokens: st, Accounts: accounts, GossipKey: key, Logger: c.Log,
		Cluster: func() identity.Cluster { return members.Addresses(c.ownAddresses(ca, n, etcd, members)) },
	})
	if err != nil {
		return nil, err
	}
	listen, given := c.Config.Coordinator.Listen, ""
	if a := c.Config.Coordinator.Advertise; len(a) > 0 {
		given = a[0]
	}
	n, err = node.New(ctx, node.Config{
		Credentials: creds, Listen: listen, Advertise: c.Reach.Primary(given, listen), GossipKey: key, Join: join, Web: true, Machine: c.Reach,
		Events:           events,
		Seeds:            func(ctx context.Context) ([]gossip.Seed, error) { return gossipSeeds(ctx, st) },
		HandshakeTimeout: c.Config.Transport.HandshakeTimeout, RedialFor: c.Config.Transport.RedialFor, Clear: c.Config.Transport.ClearPayloads, Log: c.Log,
	})
	return n, err
}

func gossipSeeds(ctx context.Context, st *store.Store) ([]gossip.Seed, error) {
	snap, err := store.List(ctx, st, store.Nodes())
	if err != nil {
		return nil, err
	}
	var out []gossip.Seed
	for _, e := range snap.Entries {
		out = append(out, gossip.Seed{Node: e.Value.Id, Addr: e.Value.Address})
	}
	others, err := store.List(ctx, st, store.Coordinators())
	if err != nil {
		return nil, err
	}
	for _, e := range others.Entries {
		if len(e.Value.Addresses) > 0 {
			out = append(out, gossip.Seed{Node: e.Value.Id, Addr: e.Value.Addresses[0]})
		}
	}
	return out, nil
}

// name returns this coordinator's name in lists and messages.
func (c Coordinator) name(n *node.Node) string {
	return cmp.Or(c.Config.Agent.Name, machine.HostName(), n.Address())
}

// record returns this coordinator's record for the cluster's state.
func (c Coordinator) record(n *node.Node, own identity.Cluster) *pb.CoordinatorRecord {
	return &pb.CoordinatorRecord{
		Id: n.ID(), Name: c.name(n), Addresses: own.Coordinators, Etcd: own.Etcd,
		Version: c.Version, Protocol: protocol.Version,
	}
}
