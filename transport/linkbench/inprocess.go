// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package linkbench

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"

	"github.com/distorch/distorch/internal/base/network"
	"github.com/distorch/distorch/transport"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

// GoTLS is a connection of Go's crypto/tls, as a carrier to compare with.
const GoTLS transport.Carrier = "TLS"

// Link is the network between two nodes of this process.
type Link struct {
	Address string // of the target
	// Near and Far call a function that opens a socket, in the network namespace of the sender and of the target
	// respectively.
	Near, Far func(func() error) error
}

func (l Link) dial(ctx context.Context, addr string) (c net.Conn, err error) {
	err = l.Near(func() error {
		d := network.Dialer{Control: transport.SocketControl}
		c, err = d.DialContext(ctx, "tcp", addr)
		return err
	})
	return c, err
}

// Here measures two nodes on this machine's loopback.
func Here(ctx context.Context, rounds int, progress func(done, total int64)) ([]Result, error) {
	here := func(f func() error) error { return f() }
	return Over(ctx, Link{Address: "127.0.0.1", Near: here, Far: here}, []transport.Carrier{transport.Shared, transport.RDMA, transport.Unencrypted, transport.Encrypted, transport.GRPC}, rounds, progress)
}

// Over measures the given carriers, plain TCP and plain TLS between two nodes on a link. Both nodes are in this
// process, so the CPU time covers both ends.
func Over(ctx context.Context, l Link, carriers []transport.Carrier, rounds int, progress func(done, total int64)) (_ []Result, err error) {
	b := &bench{link: l}
	defer func() { err = errors.Join(err, b.close()) }()
	if err := b.prepare(); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	var all []candidate
	for _, secure := range []bool{false, true} {
		move, err := b.connectSockets(ctx, secure)
		if err != nil {
			return nil, err
		}
		name := transport.RawTCP
		if secure {
			name = GoTLS
		}
		all = append(all, candidate{name, newMeasurement(move)})
	}
	for _, c := range carriers {
		move, err := b.connectNodes(ctx, c)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", c, err)
		}
		err = move(ctx, bulkBytes) // connects
		if errors.Is(err, transport.ErrNoRails) {
			continue
		}
		if err != nil {
			return nil, fmt.Errorf("%s: %w", c, err)
		}
		all = append(all, candidate{c, newMeasurement(move)})
	}
	return measureAll(ctx, rounds, all, progress)
}

// bench holds the identities and buffers that all carriers share.
type bench struct {
	link      Link
	from, to  *identity.Credentials
	gossipKey []byte
	memory    transport.Memory
	src, dst  []byte
	wg        sync.WaitGroup
	closers   []func() error // called in reverse
}

func (b *bench) close() error {
	var errs []error
	for _, end := range slices.Backward(b.closers) {
		errs = append(errs, end())
	}
	return errors.Join(errs...)
}

func (b *bench) prepare() error {
	ca, err := identity.NewCA(time.Now())
	if err != nil {
		return err
	}
	if b.from, err = ca.Issue(identity.Subject{Role: identity.RoleAgent, Name: "from"}, time.Now()); err != nil {
		return err
	}
	if b.to, err = ca.Issue(identity.Subject{Role: identity.RoleAgent, Name: "to"}, time.Now()); err != nil {
		return err
	}
	b.gossipKey = make([]byte, 32)
	if _, err := rand.Read(b.gossipKey); err != nil {
		return err
	}
	for p, alloc := range map[*[]byte]func(int) ([]byte, func(), error){&b.src: b.memory.Alloc, &b.dst: transport.Alloc} {
		buf, free, err := alloc(bulkBytes)
		if err != nil {
			return err
		}
		b.closers = append(b.closers, func() error { free(); return nil })
		if _, err := rand.Read(buf); err != nil { // faults in every page
			return err
		}
		*p = buf
	}
	b.closers = append(b.closers, func() error { b.wg.Wait(); return nil })
	return nil
}

// connectSockets returns a function that sends bytes over one connection, in writes of 1 MiB.
func (b *bench) connectSockets(ctx context.Context, secure bool) (func(context.Context, int) error, error) {
	var ln net.Listener
	err := b.link.Far(func() (err error) {
		lc := network.ListenConfig{Control: transport.SocketControl}
		ln, err = lc.Listen(ctx, "tcp", net.JoinHostPort(b.link.Address, "0"))
		return err
	})
	if err != nil {
		return nil, err
	}
	defer ln.Close()
	near, err := b.link.dial(ctx, ln.Addr().String())
	if err != nil {
		return nil, err
	}
	b.closers = append(b.closers, near.Close)
	far, err := ln.Accept()
	if err != nil {
		return nil, err
	}
	if secure {
		far = tls.Server(far, b.to.ServerTLS([]string{identity.ALPNBulk}))
		near = tls.Client(near, b.from.ClientTLS(identity.ALPNBulk, identity.Expect{}))
	}
	lengths := make(chan int)
	b.wg.Go(func() {
		defer far.Close()
		for n := range lengths {
			if _, err := io.ReadFull(far, b.dst[:n]); err != nil {
				return // the sender sees the closed connection
			}
			if _, err := far.Write([]byte{1}); err != nil {
				return
			}
		}
	})
	b.closers = append(b.closers, func() error { close(lengths); return nil })
	return func(ctx context.Context, n int) error {
		select {
		case lengths <- n:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		for p := b.src[:n]; len(p) > 0; p = p[min(len(p), 1<<20):] {
			if _, err := near.Write(p[:min(len(p), 1<<20)]); err != nil {
				return err
			}
		}
		_, err := io.ReadFull(near, make([]byte, 1))
		return err
	}, nil
}

// connectNodes returns a function that sends bytes with WriteImm, and waits for the target's completion.
func (b *bench) connectNodes(ctx context.Context, c transport.Carrier) (func(context.Context, int) error, error) {
	clear, apart, wired := c == transport.Unencrypted || c == transport.RDMA, c != transport.Shared, c != transport.RDMA
	var to *node.Node
	err := b.link.Far(func() (err error) {
		to, err = node.New(ctx, node.Config{Credentials: b.to, Listen: net.JoinHostPort(b.link.Address, "0"), GossipKey: b.gossipKey, Clear: clear, Apart: apart, NoRDMA: wired})
		return err
	})
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error, 1)
	b.wg.Go(func() { ended <- to.Run(ctx) })
	b.closers = append(b.closers, func() error { cancel(); return <-ended })
	cfg := transport.Config{
		PeerFrom: node.PeerFrom, Clear: clear, Apart: apart, Memory: &b.memory, DialContext: b.link.dial, NoRDMA: wired,
		Credentials: func(id transport.NodeID) (credentials.TransportCredentials, error) {
			return b.from.ClientCredentials(identity.Expect{ID: string(id)}), nil
		},
	}
	if c != transport.GRPC {
		cfg.Secure = node.Secure(b.from)
	}
	from, err := transport.New(cfg)
	if err != nil {
		return nil, err
	}
	b.closers = append(b.closers, from.Close)
	region, err := to.Host().Register(b.dst)
	if err != nil {
		return nil, err
	}
	return func(ctx context.Context, n int) error {
		if c == transport.RDMA && !from.ByRDMA(transport.NodeID(to.ID())) {
			return transport.ErrNoRails // this build or machine has no RDMA
		}
		if err := from.WriteImm(ctx, to.Address(), transport.NodeID(to.ID()), region.Key(), 0, [][]byte{b.src[:n]}, transport.Immediate{}); err != nil {
			return err
		}
		<-to.Host().Completions()
		return nil
	}, nil
}
