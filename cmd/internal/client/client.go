// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package client connects the commands to a coordinator over gRPC with mutual TLS. It
// finds a coordinator that answers, fails over to the next, and explains errors.
//
// The commands import it; it must not import the coordinator or the agent.
package client

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/internal/base/oserror"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
)

// Config of a connection.
type Config struct {
	DataDir string // holds the operator's identity
	// Slot is the identity to use; empty: the operator's.
	Slot identity.Slot
	// Address of a coordinator. Empty: those that the data directory knows of,
	// then Default.
	Address string
	Default string
	Timeout time.Duration // for finding a coordinator that answers
	// Dial opens connections; nil dials TCP.
	Dial func(ctx context.Context, network, address string) (net.Conn, error)
}

// ErrUnreachable is in the error of Connect when no coordinator answers.
var ErrUnreachable = errors.New("cannot be reached")

// Conn is a connection to one coordinator at a time: when that is lost, to the next.
// Close it.
type Conn struct {
	Address  string // of the one that answered first
	Control  pb.ControlClient
	Endpoint pb.EndpointClient
	// Coordinators answers for all of them.
	Coordinators pb.CoordinatorsClient
	Support      pb.SupportClient
	Quality      pb.QualityClient
	FileCache    pb.FileCacheClient
	Page         pb.PageClient
	Pairing      pb.PairingClient
	Dispatcher   pb.DispatcherClient
	Streams      pb.StreamsClient
	// Addresses are those of all known coordinators, Address first.
	Addresses []string
	// WebTLS connects to a coordinator's HTTPS endpoint. It presents no certificate.
	WebTLS *tls.Config
	conn   *grpc.ClientConn
}

// Connect finds a coordinator. Errors of all addresses are joined.
func Connect(ctx context.Context, cfg Config) (*Conn, error) {
	creds, cluster, err := credentials(cfg.DataDir, cmp.Or(cfg.Slot, identity.SlotOperator))
	if err != nil {
		return nil, err
	}
	addresses := []string{cfg.Address}
	if cfg.Address == "" {
		addresses = append(slices.Clone(cluster.Coordinators), cfg.Default)
	}
	if cfg.Dial == nil {
		cfg.Dial = network.Dialer{}.DialContext
	}
	tried := map[string]bool{"": true}
	addresses = slices.DeleteFunc(addresses, func(a string) bool {
		known := tried[a]
		tried[a] = true
		return known
	})
	if len(addresses) == 0 {
		return nil, fmt.Errorf("the coordinator %w: %s does not say where it is; name it with --coordinator", ErrUnreachable, cfg.DataDir)
	}
	first, failed := firstReachable(ctx, addresses, func(ctx context.Context, a string) error { return probe(ctx, cfg, creds, a) })
	if first == "" {
		return nil, failed.join()
	}
	others := slices.DeleteFunc(slices.Clone(addresses), func(a string) bool { return a == first })
	return dial(cfg, creds, append([]string{first}, others...))
}

// headStart is how long an address is waited for before the next is tried beside it.
const headStart = 250 * time.Millisecond

// firstReachable tries the addresses with staggered starts ("happy eyeballs") and returns
// the first that answers. If none does, it returns the error of each, in order.
func firstReachable(ctx context.Context, addresses []string, try func(ctx context.Context, address string) error) (string, failures) {
	ctx, end := context.WithCancel(ctx)
	var trying sync.WaitGroup
	defer trying.Wait()
	defer end()
	type result struct {
		at  int
		err error
	}
	results := make(chan result, len(addresses))
	errs := make([]error, len(addresses))
	next := time.NewTimer(0)
	defer next.Stop()
	for begun, ended := 0, 0; ended < len(addresses); {
		select {
		case <-next.C:
			if begun < len(addresses) {
				at := begun
				trying.Go(func() { results <- result{at, try(ctx, addresses[at])} })
				begun++
				next.Reset(headStart)
			}
		case r := <-results:
			if r.err == nil {
				return addresses[r.at], nil
			}
			errs[r.at] = r.err
			ended++
			next.Reset(0)
		}
	}
	var failed failures
	for i, err := range errs {
		failed = failed.with(addresses[i], err)
	}
	return "", failed
}

// failures groups addresses by their error.
type failures []failure

type failure struct {
	addresses string
	err       error
}

func (f failures) with(address string, err error) failures {
	for i := range f {
		if f[i].err.Error() == err.Error() {
			f[i].addresses += ", " + address
			return f
		}
	}
	return append(f, failure{address, err})
}

func (f failures) join() error {
	var errs []error
	for _, one := range f {
		errs = append(errs, explainFailure(one.addresses, one.err))
	}
	return errors.Join(errs...)
}

// Identity returns the operator's credentials, for commands that call nodes directly.
func Identity(dir string) (*identity.Credentials, error) {
	c, _, err := credentials(dir, identity.SlotOperator)
	return c, err
}

func credentials(dir string, slot identity.Slot) (*identity.Credentials, identity.Cluster, error) {
	missing := func(err error) error {
		return fmt.Errorf("data directory %s has no operator's identity (%w): run this where `distorch up` or `distorch coordinator` runs, with the same --data-dir", dir, err)
	}
	if _, err := os.Stat(dir); errors.Is(err, fs.ErrNotExist) {
		return nil, identity.Cluster{}, missing(fs.ErrNotExist) // a client makes no directory
	}
	d, err := identity.OpenDir(dir)
	if err != nil {
		return nil, identity.Cluster{}, err
	}
	creds, err := d.Load(slot)
	switch {
	case errors.Is(err, identity.ErrNotJoined):
		if c, err := d.Cluster(); err == nil {
			return nil, identity.Cluster{}, fmt.Errorf("this machine is a node of cluster %s, and nodes have no operator's identity: run this where its coordinator runs (%s), or copy operator.key and operator.crt from the data directory there to %s; `distorch doctor` shows this machine's state without them", c.ID, strings.Join(c.Coordinators, ", "), dir)
		}
		return nil, identity.Cluster{}, missing(identity.ErrNotJoined)
	case errors.Is(err, fs.ErrPermission):
		return nil, identity.Cluster{}, fmt.Errorf("the identity in %s belongs to another user: run this as that user, or as administrator: %w", dir, err)
	case err != nil:
		return nil, identity.Cluster{}, err
	}
	cluster, err := d.Cluster()
	if errors.Is(err, identity.ErrNotJoined) {
		err = nil // an operator elsewhere may have the certificate alone
	}
	return creds, cluster, err
}

// http2Preface is how a client of HTTP/2 begins: the magic and empty settings
// (RFC 9113, 3.4).
const http2Preface = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00"

func expect() identity.Expect {
	return identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}}
}

// probe opens and closes one connection, which tells why it fails far better
// than an RPC does.
func probe(ctx context.Context, cfg Config, creds *identity.Credentials, address string) error {
	ctx, cancel := context.WithTimeoutCause(ctx, cfg.Timeout, fmt.Errorf("no answer in %s", cfg.Timeout))
	defer cancel()
	raw, err := cfg.Dial(ctx, "tcp", address)
	if err != nil {
		return cause(ctx, err)
	}
	stop := context.AfterFunc(ctx, func() { _ = raw.SetDeadline(time.Unix(1, 0)) })
	defer stop()
	defer raw.Close()
	// The server's verdict on our certificate comes after the handshake (TLS
	// 1.3), with the first bytes: an HTTP/2 server begins with its settings.
	conn := tls.Client(raw, creds.ClientTLS(identity.ALPNControl, expect()))
	if err := conn.HandshakeContext(ctx); err != nil {
		return cause(ctx, err)
	}
	if _, err := conn.Write([]byte(http2Preface)); err != nil {
		return cause(ctx, err)
	}
	if _, err := conn.Read(make([]byte, 1)); err != nil {
		return cause(ctx, err)
	}
	return nil
}

// cause returns the underlying error, without the address.
func cause(ctx context.Context, err error) error {
	if ctx.Err() != nil && !oserror.Is(err, syscall.ECONNREFUSED) {
		return context.Cause(ctx)
	}
	if op, ok := errors.AsType[*net.OpError](err); ok && op.Op == "dial" {
		return op.Err
	}
	return err
}

// explainFailure returns an error that names the coordinator, the problem and the fix.
func explainFailure(address string, err error) error {
	var alert tls.AlertError
	var op *net.OpError
	var foreign x509.UnknownAuthorityError
	switch {
	case oserror.Is(err, syscall.ECONNREFUSED):
		return fmt.Errorf("coordinator %s %w: nothing listens there; start it with `distorch up`, or name another with --coordinator", address, ErrUnreachable)
	case errors.As(err, &foreign):
		return fmt.Errorf("coordinator %s belongs to a different cluster than this identity; use the data directory of its own cluster: %w", address, err)
	case errors.As(err, &alert), errors.As(err, &op) && op.Op == "remote error":
		return fmt.Errorf("coordinator %s refuses this identity; use the data directory of its own cluster: %w", address, err)
	}
	return fmt.Errorf("coordinator %s %w: %w; is it running there? --coordinator names another", address, ErrUnreachable, err)
}

// redial is how soon the next coordinator is tried when the one before is lost.
var redial = grpc.ConnectParams{
	Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: time.Second},
	MinConnectTimeout: 3 * time.Second,
}

// dial connects to the first of some coordinators. When that is lost, calls go to the
// next one that answers.
func dial(cfg Config, creds *identity.Credentials, addresses []string) (*Conn, error) {
	all := manual.NewBuilderWithScheme("coordinators")
	var state resolver.State
	for _, a := range addresses {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: a})
	}
	all.InitialState(state)
	conn, err := grpc.NewClient("coordinators:///all", grpc.WithResolvers(all), grpc.WithConnectParams(redial),
		grpc.WithTransportCredentials(creds.ClientCredentials(expect())),
		grpc.WithContextDialer(func(ctx context.Context, a string) (net.Conn, error) { return cfg.Dial(ctx, "tcp", a) }),
		grpc.WithNoProxy(),
		grpc.WithDisableServiceConfig(),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(transport.MaxMessageBytes), grpc.MaxCallSendMsgSize(transport.MaxMessageBytes)),
	)
	if err != nil {
		return nil, fmt.Errorf("dial coordinator %s: %w", addresses[0], err)
	}
	webTLS := creds.ClientTLS(identity.ALPNWeb, expect())
	webTLS.GetClientCertificate = nil
	return &Conn{
		Page: pb.NewPageClient(conn), Addresses: addresses, WebTLS: webTLS,
		Address: addresses[0], conn: conn,
		Control: pb.NewControlClient(conn), Endpoint: pb.NewEndpointClient(conn), Streams: pb.NewStreamsClient(conn), Coordinators: pb.NewCoordinatorsClient(conn),
		Support: pb.NewSupportClient(conn), Quality: pb.NewQualityClient(conn), Dispatcher: pb.NewDispatcherClient(conn),
		FileCache: pb.NewFileCacheClient(conn), Pairing: pb.NewPairingClient(conn),
	}, nil
}

// Close ends the connection.
func (c *Conn) Close() error { return c.conn.Close() }
