// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package farm wires the ComfyUI API into a coordinator.
//
// Each blob store has one queue, and each queue has one dispatcher: the coordinator that holds the
// queue's record in etcd. For its term, the dispatcher builds a pool of workers and a comfy.Server.
// Other coordinators relay requests and WebSockets to it over mutual TLS.
//
// Only the commands import it.
package farm

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/netip"
	"os"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/distorch/distorch/cmd/internal/blobs"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/kubernetes"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// maxLease is the longest time for which an unresponsive dispatcher keeps a shared queue.
	maxLease = 10 * time.Second
	// dispatcherTimeout is how long a request waits for a dispatcher.
	dispatcherTimeout = 10 * time.Second
)

// Config is a coordinator's configuration and the parts that a Farm uses.
type Config struct {
	Settings *config.Config
	// Dir is the folder comfy of the data directory.
	Dir         string
	Store       *store.Store
	Credentials *identity.Credentials
	// Secret is key material that all coordinators have, and no other machine.
	Secret []byte
	// Name is the coordinator's name in messages.
	Name string
	// Address returns the address at which other coordinators reach this one.
	Address func() string
	// AwaitFailure returns true once the coordinator at an address is certain to have stopped. It
	// returns false when ctx ends or it cannot find out.
	AwaitFailure func(ctx context.Context, address string) bool
	Events       event.Sink
	Log          *slog.Logger
}

// Farm is a coordinator's part of the ComfyUI API. Without comfy.listen, it only registers workers
// and relays the routes under /v1.
type Farm struct {
	cfg         Config
	incarnation string
	leaseTTL    time.Duration
	timeout     time.Duration   // of the wait for a dispatcher
	blobs       blobstore.Store // nil if this coordinator serves no API
	listener    net.Listener    // nil if this coordinator serves no API
	allow       []netip.Prefix
	pods        kubernetes.Workers // the autoscaled workers, if it has a name
	tunnels     *tunnelListener
	connect     func(id, address string) (*grpc.ClientConn, error)
	cluster     atomic.Pointer[coordinator.Coordinator]

	contactTimeout time.Duration // of a new term's wait for its workers

	connectionMu sync.Mutex // held while the workers' connection line is read or replaced

	mu       sync.Mutex         // guards the following fields
	changed  chan struct{}      // closed and replaced when one of them changes
	holders  map[string]*holder // by queue
	revision int64              // of holders; 0 before they are read
	wasOn    bool               // holders has had an entry
	queue    string             // the id of this coordinator's queue, once it is known
	term     *term              // nil unless this coordinator dispatches and is ready
	problem  error              // why this coordinator's last term ended or could not begin
}

// Open opens the blob store and the port, if the configuration asks for the API. Call Close.
func Open(ctx context.Context, cfg Config) (_ *Farm, err error) {
	f := &Farm{
		cfg: cfg, incarnation: rand.Text(), leaseTTL: min(cfg.Settings.Coordinator.LeaseTTL, maxLease), timeout: dispatcherTimeout,
		tunnels: newTunnelListener(), changed: make(chan struct{}), holders: map[string]*holder{}, contactTimeout: firstContactTimeout,
	}
	f.connect = func(id, address string) (*grpc.ClientConn, error) {
		want := identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}, ID: id}
		return network.NewClient(ctx, address, cfg.Credentials.ClientCredentials(want), grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(transport.MaxMessageBytes)))
	}
	settings := cfg.Settings.Comfy
	if settings.Listen == "" {
		return f, nil
	}
	if f.allow, err = settings.Networks(); err != nil {
		return nil, err
	}
	opened, err := blobs.Open(settings.S3, cfg.Dir, cfg.Credentials.Self().Cluster)
	if err != nil {
		return nil, err
	}
	if !opened.IsShared() && !isComfyHost(settings.Host) {
		return f, nil
	}
	if err := f.connectKubernetes(); err != nil {
		return nil, err
	}
	var lc network.ListenConfig
	if f.listener, err = lc.Listen(ctx, "tcp", settings.Listen); err != nil {
		return nil, fmt.Errorf("listen for ComfyUI's clients (comfy.listen): %w; if another program has the port, choose another with --comfy-listen", err)
	}
	f.blobs = opened
	return f, nil
}

// isComfyHost reports whether this is the machine that comfy.host names.
func isComfyHost(host string) bool {
	name, err := os.Hostname()
	return host == "" || err == nil && host == name
}

// Address returns the address of the ComfyUI remote worker endpoint, or "" if this coordinator does not serve it.
func (f *Farm) Address() string {
	if f.listener == nil {
		return ""
	}
	return f.listener.Addr().String()
}

// SetCoordinator sets the coordinator whose models loaders can run.
func (f *Farm) SetCoordinator(co *coordinator.Coordinator) { f.cluster.Store(co) }

// Run serves requests, and dispatches whenever it may, until ctx ends.
func (f *Farm) Run(ctx context.Context) error {
	defer f.forgetHolders()
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return store.Watch(ctx, f.cfg.Store, store.Dispatchers(), f.updateHolders) })
	g.Go(func() error {
		server := comfy.NewHTTPServer(ctx, http.HandlerFunc(serveTunnel), f.cfg.Log)
		server.ConnContext = withTunnel
		return serveUntil(ctx, server, f.tunnels)
	})
	if f.listener != nil {
		g.Go(func() error { f.campaign(ctx); return nil })
		g.Go(func() error {
			h := comfy.Guard(f.allow, f.cfg.Settings.Comfy.Origins, http.HandlerFunc(f.serveAPI))
			return serveUntil(ctx, comfy.NewHTTPServer(ctx, h, f.cfg.Log), f.listener)
		})
	}
	return g.Wait()
}

func serveUntil(ctx context.Context, server *http.Server, l net.Listener) error {
	defer context.AfterFunc(ctx, func() { _ = server.Close() })() //nolint:errcheck // requests in flight end with ctx
	if err := server.Serve(l); !errors.Is(err, http.ErrServerClosed) {
		return fmt.Errorf("ComfyUI API on %s: %w", l.Addr(), err)
	}
	return nil
}

// Close closes the port, if Run has not.
func (f *Farm) Close() {
	if f.listener != nil {
		_ = f.listener.Close() //nolint:errcheck // it may be closed already
	}
}

// update runs change under f.mu and wakes the goroutines that wait for a change.
func (f *Farm) update(change func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	change()
	close(f.changed)
	f.changed = make(chan struct{})
}
