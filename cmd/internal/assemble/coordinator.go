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
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/ha"
	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/cmd/internal/revocation"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/patches"
	"github.com/distorch/distorch/coordinator/web"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/gossip"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// Coordinator is a coordinator to run, with etcd inside unless the
// configuration names another.
type Coordinator struct {
	Config  *config.Config
	Dir     identity.Dir
	Version string
	Log     *slog.Logger
	Reach   *advertise.Tracker // may be nil
	// Ready is called once with the address, when everything answers.
	Ready func(ctx context.Context, address string)
	// Started is given what tells whether the cluster's state can be read now, when
	// everything answers; may be nil.
	Started func(check func(context.Context) error)
	// Brought is given what makes deployments have LoRAs of clients, when the
	// coordinator runs; for tests.
	Brought func(*patches.Patches)
	// Drain is closed when the coordinator is to end without haste: it takes no forward any
	// more, and ends when those in flight are answered. May be nil.
	Drain <-chan struct{}
	// Metrics are of the process; may be nil.
	Metrics *metrics.Metrics
	// Agent says that this machine's agent starts in this process when everything answers.
	Agent bool
	// Volatile trades etcd's durability for speed; for tests.
	Volatile bool

	pod string // the name of its pod in Kubernetes; empty: the machine's. For tests.
}

// names of the identities that `up` makes.
const (
	coordinatorName = "coordinator"
	operatorName    = "operator"
	etcdName        = "etcd"
)

// identities makes the cluster's CA and this machine's certificates, or finds
// those that are there.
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

// webHosts are what clients of the HTTPS endpoint may call this machine.
func (c Coordinator) webHosts() []string {
	hosts := hostport.Union(hostport.Hosts([]string{c.Config.Coordinator.Listen}), c.hosts())
	return hostport.Union([]string{identity.WebHost, "localhost", "127.0.0.1", "::1"}, slices.DeleteFunc(hosts, hostport.IsUnspecified))
}

// hosts are what others call this machine.
func (c Coordinator) hosts() []string {
	return hostport.Union(hostport.Hosts(c.Config.Coordinator.Advertise), c.Reach.Hosts())
}

// Run blocks until ctx ends, or it was drained; parts end in the reverse order of
// their start.
func (c Coordinator) Run(ctx context.Context) error {
	var running atomic.Pointer[shutdown]
	finish := func(ctx context.Context) {
		if e := running.Load(); e != nil {
			c.finish(ctx, e)
		}
	}
	err := draining(ctx, c.Drain, c.Config.StopWithin, finish, func(ctx context.Context) error { return c.run(ctx, &running) })
	if e := running.Load(); e != nil && e.resigned.Load() && errors.Is(err, store.ErrRemoved) {
		return nil
	}
	return err
}

// beside is the agent of the same process, if it was in the cluster before.
func (c Coordinator) beside() string {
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
	k, err := ha.NewMembership(c.Dir, creds, c.Log)
	if err != nil {
		return err
	}
	c.started(waitingForState)
	etcd, st, stop, err := c.state(ctx, ca, k)
	defer func() { err = errors.Join(err, stop()) }()
	if err != nil && ctx.Err() != nil {
		return nil // told to end while it waited
	}
	if err != nil {
		return err
	}
	revoked := &revocation.List{Store: st, Dir: c.Dir, Credentials: creds, Log: c.Log, Report: (&coordinator.Removals{Store: st}).Repeat}
	if err := revoked.Load(); err != nil {
		return err
	}
	var co *coordinator.Coordinator // is there before the node runs
	api, accounts, err := kubernetes.Admission(c.Config.Kubernetes, st, c.Log)
	if err != nil {
		return err
	}
	n, err := c.node(ctx, ca, creds, st, etcd, k, accounts, func(e gossip.Event) {
		if e.Kind == gossip.Failed {
			co.Suspect(e.Member.Meta.ID)
		}
	})
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, n.Close()) }()
	k.SetProber(&ha.Prober{Self: n.ID(), Address: n.Address, Ask: n.Gossip().Ask, Members: n.Gossip().Members})
	cluster := func() identity.Cluster { return k.Addresses(c.own(ca, n, etcd, k)) }
	publisher := &ha.Publisher{
		Members: k, Node: n, Store: st, Hosts: c.Reach, Etcd: etcd, LeaseTTL: c.Config.Coordinator.LeaseTTL, Cluster: cluster,
		Save: func() error { return c.keep(cluster(), n, etcd, k) },
	}
	if err := publisher.Save(); err != nil {
		return machine.ExplainFullDisk(c.Dir, err)
	}
	sink, journal, end := events(c.Metrics, c.Log)
	defer end()
	ui, err := c.comfy(ctx, st, sink)
	if err != nil {
		return err
	}
	defer ui.close()
	cfg := coordinator.Config{
		Events: sink, Journal: journal, Tell: askEvents(n, creds),
		Comfy: ui, Store: st, Credentials: creds, Version: c.Version, Log: c.Log,
		Addresses:    func() []string { return few(hostport.Union(c.addresses(n), cluster().Coordinators)) },
		Coordinators: k.Records,
		Caution:      func(joining bool) string { return advertise.TokenWarning(cluster(), joining) },
		LeaseTTL:     min(c.Config.Coordinator.LeaseTTL, ha.LeaderLease), OutOfService: kubernetes.UnschedulableNodes(api, st),
		Deserted: ha.RefusesConnections, Ask: n.Gossip().Ask, Gossip: n.Gossip().State, ProtocolMin: node.ProtocolMin, ProtocolMax: node.ProtocolMax,
		Beside: c.beside(),
	}
	var ep *endpoint.Server
	cfg.InUse = func(deployment string, timeout time.Duration) bool { return ep.InUse(deployment, timeout) }
	askAgents(n, &cfg)
	co, err = coordinator.New(cfg)
	if err != nil {
		return err
	}
	relay := ha.NewRelay(k)
	defer relay.Close()
	ep, err = endpoint.New(endpoint.Config{
		Driven: relay.Forward, CutOff: k.IsPartitioned,
		Plans: co, Blame: co.Blame, Events: sink, Transport: n.Host(), Address: n.Address, Log: c.Log, Silence: c.Config.Transport.SilenceLimit, Allow: mayRun,
		Hello: &pb.Hello{
			Node: n.ID(), Incarnation: n.Incarnation(), OpSet: graph.OpSet,
			ProtocolMin: node.ProtocolMin, ProtocolMax: node.ProtocolMax,
		},
	})
	if err != nil {
		return err
	}
	running.Store(&shutdown{endpoint: ep, api: api, members: k})
	clients := web.NewDirectory()
	brought, ws, err := c.https(co, ep, clients, cfg.Addresses)
	if err != nil {
		return machine.ExplainFullDisk(c.Dir, err)
	}
	ui.serve(co)
	defer c.registerMetrics(co, n, ep, ui, !c.external())()
	p := parts{
		co: co, revoked: revoked, node: n, store: st, members: k, clients: clients, ui: ui, endpoint: ep, brought: brought, web: ws,
		own:       func() identity.Cluster { return c.own(ca, n, etcd, k) },
		publisher: publisher, api: api, service: k.Service(st),
	}
	p.answer()
	return c.serve(ctx, p)
}

// registerMetrics registers the coordinator's metrics, if they are served, and returns the
// function that unregisters them.
func (c Coordinator) registerMetrics(co *coordinator.Coordinator, n *node.Node, ep *endpoint.Server, ui *comfyAPI, embedsEtcd bool) (unregister func()) {
	if c.Metrics == nil {
		return func() {}
	}
	unregister = c.Metrics.Coordinator(co, n.Host(), ep.Open, ui.levels())
	if embedsEtcd {
		c.Metrics.Etcd()
	}
	return unregister
}

// https is what clients reach, and what they bring.
func (c Coordinator) https(co *coordinator.Coordinator, ep *endpoint.Server, clients *web.Directory, all func() []string) (*patches.Patches, *web.Server, error) {
	brought, err := patches.New(patches.Config{Deployments: co, Dir: filepath.Join(c.Dir.Path(), "patches", "kept"), InUse: ep.LoRAsInUse, Log: c.Log})
	if err != nil {
		return nil, nil, err
	}
	ws, err := web.New(web.Config{
		Control: co, Forwards: ep, Clients: clients, BlobDir: filepath.Join(c.Dir.Path(), "blobs"), LoRAs: brought, Log: c.Log, Coordinators: all,
	})
	return brought, ws, err
}

// parts are what runs in a coordinator.
type parts struct {
	co        *coordinator.Coordinator
	revoked   *revocation.List
	node      *node.Node
	store     *store.Store
	members   *ha.Membership
	clients   *web.Directory
	ui        *comfyAPI
	endpoint  *endpoint.Server
	brought   *patches.Patches
	web       *web.Server
	publisher *ha.Publisher
	own       func() identity.Cluster // where this coordinator is reached
	api       *kubernetes.API         // nil outside Kubernetes
	service   *coordinator.Council
}

// answer has the node's port answer calls for them; cluster is where all coordinators are.
func (p parts) answer() {
	to := p.node.Server()
	pb.RegisterControlServer(to, p.co)
	pb.RegisterPatchesServer(to, p.brought)
	pb.RegisterDirectoryServer(to, &coordinator.Directory{
		Cluster: p.publisher.ForCaller, Left: p.co.Staying,
		Machine: kubernetes.MachineLabels(p.api, p.store), Keep: kubernetes.CalibrationStore(p.store),
	})
	pb.RegisterRemovalsServer(to, &coordinator.Removals{Store: p.store})
	pb.RegisterEndpointServer(to, p.endpoint)
	pb.RegisterCoordinatorsServer(to, p.service)
}

func (c Coordinator) started(check func(context.Context) error) {
	if c.Started != nil {
		c.Started(check)
	}
}

// serve runs them until ctx ends or one fails.
func (c Coordinator) serve(ctx context.Context, p parts) error {
	g, gctx := errgroup.WithContext(ctx)
	g.Go(func() error { return p.co.Run(gctx) })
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
		// Who asks earlier waits: a client would be unknown, a deployment gone.
		if !closed(gctx, p.co.Loaded(), p.clients.Loaded()) {
			return nil
		}
		g.Go(func() error { return p.node.Run(gctx) })
		g.Go(func() error { return p.ui.run(gctx) })
		g.Go(func() error { return p.endpoint.Run(gctx) })
		g.Go(func() error { return p.brought.Run(gctx) })
		if c.Brought != nil {
			c.Brought(p.brought)
		}
		g.Go(func() error { return p.web.Run(gctx, p.node.Web()) })
		if !c.external() {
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
			return led(ctx, p.store)
		})
		if c.Ready != nil {
			g.Go(func() error { c.Ready(gctx, p.node.Address()); return nil })
		}
		return nil
	})
	return g.Wait()
}

// closed waits for all of them; false when ctx ends before.
func closed(ctx context.Context, all ...<-chan struct{}) bool {
	for _, c := range all {
		select {
		case <-c:
		case <-ctx.Done():
			return false
		}
	}
	return true
}

// led says whether the cluster's state can be read and somebody leads.
func led(ctx context.Context, st *store.Store) error {
	_, err := st.Leader(ctx)
	if errors.Is(err, store.ErrNotFound) {
		return errors.New("no coordinator leads yet")
	}
	return err
}

// mayRun admits to the endpoint those who make pictures.
func mayRun(ctx context.Context) error {
	if _, ok := coordinator.Client(ctx); ok {
		return nil
	}
	p, err := identity.PeerFromContext(ctx)
	if err != nil {
		return status.Error(codes.Unauthenticated, err.Error())
	}
	if p.Role != identity.RoleOperator && p.Role != identity.RoleClient && p.Role != identity.RoleCoordinator { // the last hands forwards on
		return status.Errorf(codes.PermissionDenied, "%s may not run a deployment; use an operator's or a client's identity", p)
	}
	return nil
}

// addresses are where others reach this coordinator.
func (c Coordinator) addresses(n *node.Node) []string {
	return c.Reach.Addresses(c.Config.Coordinator.Advertise, n.Address())
}

// own is where others reach this coordinator and the etcd inside, which listens at etcd,
// or the one that there is instead.
func (c Coordinator) own(ca *identity.CA, n *node.Node, etcd string, k *ha.Membership) identity.Cluster {
	var urls []string
	if c.external() || k.IsVoter() {
		urls = hostport.URLs(c.Reach.Addresses(c.Config.Coordinator.Etcd.Advertise, etcd))
	}
	return identity.Cluster{ID: ca.Cluster(), Etcd: urls, Coordinators: c.addresses(n)}
}

// maxTokenAddresses is how many addresses fit into a token.
const maxTokenAddresses = 8

// few are as many addresses as fit into a token.
func few(addresses []string) []string { return addresses[:min(len(addresses), maxTokenAddresses)] }

// keep writes down for this machine's own agent and commands what others are
// told, and first what is near: not every network leads back to its own machine.
func (c Coordinator) keep(cluster identity.Cluster, n *node.Node, etcd string, k *ha.Membership) error {
	cluster.Etcd = hostport.Union(c.etcdHere(etcd, k), cluster.Etcd)
	cluster.Coordinators = hostport.Union([]string{hostport.Loopback(n.Listening())}, cluster.Coordinators)
	return errors.Join(c.Dir.SaveCluster(cluster), ha.SavePeers(c.Dir, k.Peers(cluster.ID)))
}

// node opens the port, which also answers joins.
func (c Coordinator) node(ctx context.Context, ca *identity.CA, creds *identity.Credentials, st *store.Store, etcd string, k *ha.Membership, accounts identity.Accounts, events func(gossip.Event)) (*node.Node, error) {
	key, err := c.Dir.GossipKey()
	if err != nil {
		return nil, err
	}
	var n *node.Node
	join, err := identity.NewJoinServer(identity.JoinConfig{
		CA: ca, Tokens: st, Accounts: accounts, GossipKey: key, Logger: c.Log,
		Cluster: func() identity.Cluster { return k.Addresses(c.own(ca, n, etcd, k)) },
	})
	if err != nil {
		return nil, err
	}
	listen, given := c.Config.Coordinator.Listen, ""
	if a := c.Config.Coordinator.Advertise; len(a) > 0 {
		given = a[0]
	}
	n, err = node.New(ctx, node.Config{
		Credentials: creds, Listen: listen, Advertise: c.Reach.Primary(given, listen), GossipKey: key, Join: join, Web: true,
		Events:           events,
		Seeds:            func(ctx context.Context) ([]gossip.Seed, error) { return seeds(ctx, st) },
		HandshakeTimeout: c.Config.Transport.HandshakeTimeout, RedialFor: c.Config.Transport.RedialFor, Clear: c.Config.Transport.ClearPayloads, Log: c.Log,
	})
	return n, err
}

func seeds(ctx context.Context, st *store.Store) ([]gossip.Seed, error) {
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

// record returns this coordinator's record for the cluster's state.
func (c Coordinator) record(n *node.Node, own identity.Cluster) *pb.CoordinatorRecord {
	return &pb.CoordinatorRecord{
		Id: n.ID(), Name: cmp.Or(c.Config.Agent.Name, machine.HostName(), n.Address()), Addresses: own.Coordinators, Etcd: own.Etcd,
		Version: c.Version, Pipelines: true, Islands: true, ModelCache: true,
	}
}
