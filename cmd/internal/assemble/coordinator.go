// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/metrics"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/patches"
	"github.com/distorch/distorch/coordinator/web"
	"github.com/distorch/distorch/model/graph"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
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
	Reach   *Reach // may be nil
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
	hosts := both([]string{"127.0.0.1", "::1", "localhost", identity.EtcdHost},
		both(hostsOf(append([]string{etcd.ClientListen}, etcd.Advertise...)), c.hosts()))
	_, err = c.Dir.Ensure(ca, identity.SlotEtcd, identity.Subject{Role: identity.RoleEtcd, Name: etcdName, Hosts: hosts}, now)
	return ca, creds, err
}

// webHosts are what clients of the HTTPS endpoint may call this machine.
func (c Coordinator) webHosts() []string {
	hosts := both(hostsOf([]string{c.Config.Coordinator.Listen}), c.hosts())
	return both([]string{identity.WebHost, "localhost", "127.0.0.1", "::1"}, slices.DeleteFunc(hosts, unspecified))
}

// hosts are what others call this machine.
func (c Coordinator) hosts() []string {
	return both(hostsOf(c.Config.Coordinator.Advertise), c.Reach.Hosts())
}

// Run blocks until ctx ends, or it was drained; parts end in the reverse order of
// their start.
func (c Coordinator) Run(ctx context.Context) error {
	var running atomic.Pointer[ending]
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

func (c Coordinator) run(ctx context.Context, running *atomic.Pointer[ending]) (err error) {
	ca, creds, err := c.identities(time.Now())
	if err != nil {
		return room(c.Dir, err)
	}
	k, err := newCouncil(c.Dir, creds)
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
	out := outcasts{store: st, dir: c.Dir, creds: creds, log: c.Log, report: (&coordinator.Removals{Store: st}).Repeat}
	if err := out.recall(); err != nil {
		return err
	}
	var co *coordinator.Coordinator // is there before the node runs
	api, accounts, err := c.kubernetes(st)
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
	k.hear(&witnesses{self: n.ID(), address: n.Address, ask: n.Gossip().Ask, members: n.Gossip().Members})
	cluster := func() identity.Cluster { return k.with(c.own(ca, n, etcd, k)) }
	if err := c.keep(cluster(), n, etcd, k); err != nil {
		return room(c.Dir, err)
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
		Addresses:    func() []string { return few(both(c.addresses(n), cluster().Coordinators)) },
		Coordinators: k.records,
		Caution:      func(joining bool) string { return caution(cluster(), joining) },
		LeaseTTL:     min(c.Config.Coordinator.LeaseTTL, leadership), OutOfService: outOfService(api, st),
		Deserted: deserted, Ask: n.Gossip().Ask, Gossip: n.Gossip().State, ProtocolMin: node.ProtocolMin, ProtocolMax: node.ProtocolMax,
		Beside: c.beside(),
	}
	var ep *endpoint.Server
	cfg.InUse = func(deployment string, timeout time.Duration) bool { return ep.InUse(deployment, timeout) }
	askAgents(n, &cfg)
	co, err = coordinator.New(cfg)
	if err != nil {
		return err
	}
	driven := newHandover(k)
	defer driven.close()
	ep, err = endpoint.New(endpoint.Config{
		Driven: driven.ask, CutOff: k.cutOff,
		Plans: co, Blame: co.Blame, Events: sink, Transport: n.Host(), Address: n.Address, Log: c.Log, Silence: c.Config.Transport.SilenceLimit, Allow: mayRun,
		Hello: &pb.Hello{
			Node: n.ID(), Incarnation: n.Incarnation(), OpSet: graph.OpSet,
			ProtocolMin: node.ProtocolMin, ProtocolMax: node.ProtocolMax,
		},
	})
	if err != nil {
		return err
	}
	running.Store(&ending{endpoint: ep, api: api, council: k})
	clients := web.NewDirectory()
	brought, ws, err := c.https(co, ep, clients, cfg.Addresses)
	if err != nil {
		return room(c.Dir, err)
	}
	ui.serve(co)
	defer c.registerMetrics(co, n, ep, ui, k.etcd != nil)()
	p := parts{
		co: co, out: out, node: n, store: st, council: k, clients: clients, ui: ui, endpoint: ep, brought: brought, web: ws,
		whereabouts: func(ctx context.Context) error { return c.whereabouts(ctx, n, st, etcd, k, cluster) },
		own:         func() identity.Cluster { return c.own(ca, n, etcd, k) },
		machines:    func(ctx context.Context) error { return c.machines(ctx, api, st) },
		labels:      machineLabels(api, st), etcd: etcd,
		members: k.served(st, c.Log),
	}
	p.answer(cluster)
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
	co          *coordinator.Coordinator
	out         outcasts
	node        *node.Node
	store       *store.Store
	council     *council
	clients     *web.Directory
	ui          *comfyAPI
	endpoint    *endpoint.Server
	brought     *patches.Patches
	web         *web.Server
	whereabouts func(context.Context) error
	own         func() identity.Cluster // where this coordinator is reached
	machines    func(context.Context) error
	labels      func(ctx context.Context, node string) (map[string]string, error) // nil: nobody knows
	etcd        string                                                            // where the one inside listens
	members     *coordinator.Council
}

// answer has the node's port answer calls for them; cluster is where all coordinators are.
func (p parts) answer(cluster func() identity.Cluster) {
	to := p.node.Server()
	pb.RegisterControlServer(to, p.co)
	pb.RegisterPatchesServer(to, p.brought)
	pb.RegisterDirectoryServer(to, &coordinator.Directory{Cluster: p.told(cluster), Left: p.co.Staying, Machine: p.labels, Keep: measured(p.store)})
	pb.RegisterRemovalsServer(to, &coordinator.Removals{Store: p.store})
	pb.RegisterEndpointServer(to, p.endpoint)
	pb.RegisterCoordinatorsServer(to, p.members)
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
	g.Go(func() error { return p.out.follow(gctx) })
	g.Go(func() error { return p.whereabouts(gctx) })
	g.Go(func() error { return p.machines(gctx) })
	g.Go(func() error { return p.members.Run(gctx) })
	g.Go(func() error { return c.follow(gctx, p.council, p.store) })
	g.Go(func() error { return c.sit(gctx, p.council, p.store, p.node, p.own) })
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
		g.Go(func() error { return c.copies(gctx, p.store) })
		g.Go(func() error {
			c.announce(gctx, p.own().ID, func() []string { return c.addresses(p.node) })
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

// askAgents has the coordinator call agents over the node's connections.
func askAgents(n *node.Node, c *coordinator.Config) {
	c.Link = func(ctx context.Context, address, id, peer string) (*pb.PeerLink, error) {
		return ask(n, address, id, func(conn *grpc.ClientConn) (*pb.PeerLink, error) {
			return pb.NewStageServiceClient(conn).MeasureLink(ctx, &pb.MeasureLinkRequest{Node: id, Peer: peer})
		})
	}
	c.Stats = func(ctx context.Context, address, id string, req *pb.StageStatsRequest) (*pb.StageStatsResponse, error) {
		return ask(n, address, id, func(conn *grpc.ClientConn) (*pb.StageStatsResponse, error) {
			return pb.NewStageServiceClient(conn).Stats(ctx, req)
		})
	}
	c.Diagnose = func(ctx context.Context, address, id string, req *pb.DiagnoseRequest) (*pb.DiagnoseResponse, error) {
		return ask(n, address, id, func(conn *grpc.ClientConn) (*pb.DiagnoseResponse, error) {
			return pb.NewNodeServiceClient(conn).Diagnose(ctx, req)
		})
	}
	c.Look = func(ctx context.Context, address, id string, req *pb.LookRequest) (*pb.LookResponse, error) {
		return ask(n, address, id, func(conn *grpc.ClientConn) (*pb.LookResponse, error) {
			return pb.NewNodeServiceClient(conn).Look(ctx, req)
		})
	}
	c.Hash = func(ctx context.Context, address, node string, req *pb.HashRequest, progress func(*pb.HashProgress) error) error {
		return relay(ctx, n, address, node, progress, func(ctx context.Context, s pb.NodeServiceClient) (grpc.ServerStreamingClient[pb.HashProgress], error) {
			return s.Hash(ctx, req)
		})
	}
	c.Fetch = func(ctx context.Context, address, node string, req *pb.FetchRequest, progress func(*pb.FetchProgress) error) error {
		return relay(ctx, n, address, node, progress, func(ctx context.Context, s pb.NodeServiceClient) (grpc.ServerStreamingClient[pb.FetchProgress], error) {
			return s.Fetch(ctx, req)
		})
	}
	c.Lend = func(ctx context.Context, address, id string, req *pb.LendRequest) (*pb.LendResponse, error) {
		return ask(n, address, id, func(conn *grpc.ClientConn) (*pb.LendResponse, error) {
			return pb.NewStageServiceClient(conn).Lend(ctx, req)
		})
	}
}

// ask calls the agent at an address.
func ask[A any](n *node.Node, address, id string, call func(*grpc.ClientConn) (*A, error)) (*A, error) {
	conn, err := n.Host().Dial(address, transport.NodeID(id))
	if err != nil {
		return nil, err
	}
	return call(conn)
}

// relay hands on what an agent tells while it does something that takes long.
func relay[P any](
	ctx context.Context, n *node.Node, address, id string, progress func(*P) error, call func(context.Context, pb.NodeServiceClient) (grpc.ServerStreamingClient[P], error),
) error {
	conn, err := n.Host().Dial(address, transport.NodeID(id))
	if err != nil {
		return err
	}
	return received(ctx, progress, func(ctx context.Context) (grpc.ServerStreamingClient[P], error) {
		return call(ctx, pb.NewNodeServiceClient(conn))
	})
}

// deserted implements coordinator.Config's.
func deserted(ctx context.Context, address string) bool {
	dialer := net.Dialer{Timeout: 2 * time.Second}
	conn, err := dialer.DialContext(ctx, "tcp", address)
	if err == nil {
		_ = conn.Close() //nolint:errcheck // that it opened was the answer
	}
	return errors.Is(err, syscall.ECONNREFUSED) || errors.Is(err, syscall.Errno(10061)) // on Windows
}

// room says what to do about a full disk.
func room(dir identity.Dir, err error) error {
	if errors.Is(err, syscall.ENOSPC) {
		return fmt.Errorf("the disk of %s is full; free space there or use another --data-dir: %w", dir.Path(), err)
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
	return c.Reach.at(c.Config.Coordinator.Advertise, n.Address())
}

// own is where others reach this coordinator and the etcd inside, which listens at etcd,
// or the one that there is instead.
func (c Coordinator) own(ca *identity.CA, n *node.Node, etcd string, k *council) identity.Cluster {
	var urls []string
	if c.external() || k.votes() {
		urls = secure(c.Reach.at(c.Config.Coordinator.Etcd.Advertise, etcd))
	}
	return identity.Cluster{ID: ca.Cluster(), Etcd: urls, Coordinators: c.addresses(n)}
}

// few are as many addresses as fit into a token.
func few(addresses []string) []string { return addresses[:min(len(addresses), mostAddresses)] }

// keep writes down for this machine's own agent and commands what others are
// told, and first what is near: not every network leads back to its own machine.
func (c Coordinator) keep(cluster identity.Cluster, n *node.Node, etcd string, k *council) error {
	cluster.Etcd = both(c.etcdHere(etcd, k), cluster.Etcd)
	cluster.Coordinators = both([]string{here(n.Listening())}, cluster.Coordinators)
	return errors.Join(c.Dir.SaveCluster(cluster), keepOthers(c.Dir, k.others(cluster.ID)))
}

// etcdHere is where agents and commands of this machine reach etcd; nothing as long as the
// one inside only learns from others.
func (c Coordinator) etcdHere(listening string, k *council) []string {
	if c.external() || k.votes() {
		return secure([]string{here(listening)})
	}
	return nil
}

// external says whether the state is in an etcd that is not the one inside.
func (c Coordinator) external() bool { return len(c.Config.Coordinator.Etcd.Endpoints) > 0 }

func secure(addresses []string) []string {
	var urls []string
	for _, a := range addresses {
		urls = append(urls, "https://"+a)
	}
	return urls
}

// etcd starts the embedded server, and says where it listens.
func (c Coordinator) etcd(ctx context.Context, ca *identity.CA, k *council) (listening string, stop func() error, err error) {
	e := c.Config.Coordinator.Etcd
	others := k.past
	var join func(ctx context.Context, name, url string) ([]store.Member, error)
	if len(others.Coordinators) > 0 {
		join = c.admission(k.creds, others)
	}
	em, err := store.StartEmbedded(ctx, store.EmbeddedConfig{
		Name: k.self, PeerAddress: e.PeerListen, Join: join,
		PeerAdvertise: func(listening string) string { return c.Reach.at(withPort(e.Advertise, listening), listening)[0] },
		Dir:           filepath.Join(c.Dir.Path(), "etcd"), Address: e.ClientListen, Cluster: ca.Cluster(), Logger: c.Log,
		CertFile: c.Dir.CertFile(identity.SlotEtcd), KeyFile: c.Dir.KeyFile(identity.SlotEtcd), CAFile: c.Dir.CAFile(),
		QuotaBytes: int64(e.Quota), Volatile: c.Volatile,
	})
	if err != nil {
		return "", nil, c.wayOut(err)
	}
	k.etcd = em
	return em.Address(), em.Close, nil
}

// state opens the cluster's state, in the etcd inside unless there is another; stop is for
// what has started, after an error too.
func (c Coordinator) state(ctx context.Context, ca *identity.CA, k *council) (etcd string, st *store.Store, stop func() error, err error) {
	if c.external() {
		return c.elsewhere(ctx, ca, k)
	}
	etcd, stopEtcd, err := c.etcd(ctx, ca, k)
	if err != nil {
		return "", nil, func() error { return nil }, err
	}
	urls := c.etcdHere(etcd, k)
	if len(urls) == 0 { // the one inside only learns from theirs
		urls = k.past.Etcd
	}
	st, err = c.openStore(ctx, k, urls)
	if err != nil {
		return "", nil, stopEtcd, fmt.Errorf("open the cluster's state: %w", err)
	}
	return etcd, st, func() error { return errors.Join(st.Close(), stopEtcd()) }, nil
}

func (c Coordinator) openStore(ctx context.Context, k *council, urls []string) (*store.Store, error) {
	tls := k.creds.ClientTLS(identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleEtcd}})
	e := c.Config.Coordinator.Etcd
	ca, err := c.Dir.CA()
	if err != nil {
		return nil, err
	}
	removalKey, err := ca.RemovalKey()
	if err != nil {
		return nil, err
	}
	if c.external() && e.CAFile != "" {
		if tls, err = externalTLS(e); err != nil {
			return nil, err
		}
	}
	return patient(ctx, c.Log, func(ctx context.Context) (*store.Store, error) {
		return store.Open(ctx, store.Config{
			Endpoints: urls, Prefix: e.Prefix, TLS: tls, Logger: c.Log, LeaseFile: filepath.Join(c.Dir.Path(), "leading"), Gone: k.gone, Lost: k.missing,
			RemovalKey: removalKey,
		})
	})
}

// node opens the port, which also answers joins.
func (c Coordinator) node(ctx context.Context, ca *identity.CA, creds *identity.Credentials, st *store.Store, etcd string, k *council, accounts identity.Accounts, events func(gossip.Event)) (*node.Node, error) {
	key, err := c.Dir.GossipKey()
	if err != nil {
		return nil, err
	}
	var n *node.Node
	join, err := identity.NewJoinServer(identity.JoinConfig{
		CA: ca, Tokens: st, Accounts: accounts, GossipKey: key, Logger: c.Log,
		Cluster: func() identity.Cluster { return k.with(c.own(ca, n, etcd, k)) },
	})
	if err != nil {
		return nil, err
	}
	listen, given := c.Config.Coordinator.Listen, ""
	if a := c.Config.Coordinator.Advertise; len(a) > 0 {
		given = a[0]
	}
	n, err = node.New(ctx, node.Config{
		Credentials: creds, Listen: listen, Advertise: c.Reach.advertise(given, listen), GossipKey: key, Join: join, Web: true,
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
