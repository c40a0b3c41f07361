// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pairing

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/test/support/memnet"
	"github.com/distorch/distorch/transport/identity"
)

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// fixture is the port of the coordinator "den", with real TLS, gRPC and joining, and a fake token store.
type fixture struct {
	*testing.T
	identity.TokenStore
	ctx     context.Context
	wg      sync.WaitGroup
	address string
	dir     identity.Dir
	creds   *identity.Credentials
	mux     *identity.Mux

	tokens, announcements atomic.Int32
	isStoreDown           atomic.Bool
}

func simulate(t *testing.T, test func(*fixture)) {
	synctest.Test(t, func(t *testing.T) { test(newFixture(network.With(t.Context(), new(memnet.Network)), t)) })
}

func newFixture(ctx context.Context, t *testing.T) *fixture {
	return newFixtureAt(ctx, t, "127.0.0.1:0", time.Now())
}

// newFixtureAt returns a coordinator that listens at an address, and was set up at a time.
func newFixtureAt(ctx context.Context, t *testing.T, address string, setupTime time.Time) *fixture {
	f := &fixture{T: t, ctx: ctx}
	f.dir = f.newDir()
	ca := must(f.dir.InitCluster(setupTime))
	f.creds = f.issue(identity.SlotCoordinator, identity.RoleCoordinator)
	mux := must(identity.NewMux(identity.MuxConfig{Listener: f.listenAt(address), TLS: f.creds.ServerTLSWithWeb([]string{identity.ALPNControl})}))
	f.mux = mux
	f.address = mux.Addr().String()
	join := must(identity.NewJoinServer(identity.JoinConfig{CA: ca, Tokens: f, GossipKey: must(f.dir.GossipKey()), Cluster: func() identity.Cluster {
		return identity.Cluster{ID: ca.Cluster(), Coordinators: []string{f.address}}
	}}))
	server := grpc.NewServer(grpc.Creds(identity.AcceptedCredentials()), grpc.WaitForHandlers(true))
	pb.RegisterPairingServer(server, &Service{
		Name: "den", CreateToken: f.createToken, Log: slog.New(slog.DiscardHandler),
		Addresses: func() []string { return []string{f.address} },
		Listen:    func() (net.Listener, error) { return mux.Listen(identity.ALPNPair) },
		Announce:  func(ctx context.Context) { f.announcements.Add(1); <-ctx.Done(); f.announcements.Add(-1) },
	})
	joins, calls := must(mux.Listen(identity.ALPNJoin)), must(mux.Listen(identity.ALPNControl))
	f.wg.Go(func() { mux.Run(ctx) })
	f.wg.Go(func() { join.Serve(ctx, joins) })
	f.wg.Go(func() { server.Serve(calls) })
	t.Cleanup(func() { server.Stop(); f.wg.Wait() })
	return f
}

func (f *fixture) newDir() identity.Dir {
	return must(identity.OpenDir(filepath.Join(f.TempDir(), "data")))
}

func (f *fixture) listen() net.Listener { return f.listenAt("127.0.0.1:0") }

func (f *fixture) listenAt(address string) net.Listener {
	ln := must(network.ListenConfig{}.Listen(f.ctx, "tcp", address))
	f.Cleanup(func() { ln.Close() })
	return ln
}

func (f *fixture) issue(slot identity.Slot, role identity.Role) *identity.Credentials {
	return must(f.dir.Ensure(must(f.dir.CA()), slot, identity.Subject{Role: role, Name: "den"}, time.Now()))
}

func (f *fixture) createToken(_ context.Context, r *pb.CreateTokenRequest) (*pb.CreateTokenResponse, error) {
	if r.Uses != 1 || r.Coordinator || r.Client != "" || r.Ttl.AsDuration() != time.Minute {
		f.Errorf("requested %v, want a token for one agent and one minute", r)
	}
	if f.isStoreDown.Load() {
		return nil, errors.New("no quorum")
	}
	f.tokens.Add(1)
	return &pb.CreateTokenResponse{Token: must(must(f.creds.NewToken([]string{f.address})).Text())}, nil
}

func (f *fixture) RedeemToken(_ context.Context, r identity.Redemption) error {
	if r.Name == "den" {
		return &identity.NameTakenError{Name: r.Name}
	}
	return nil
}

func (f *fixture) client(slot identity.Slot, role identity.Role) pb.PairingClient {
	conn := must(network.NewClient(f.ctx, f.address, f.issue(slot, role).ClientCredentials(identity.Expect{})))
	f.Cleanup(func() { conn.Close() })
	return pb.NewPairingClient(conn)
}

// side is a running Invite or Join, as its user sees it.
type side struct {
	shown    chan Attempt
	answer   chan bool
	failures chan error
	done     chan error
	cancel   func()
	dir      identity.Dir // of a joining PC
	other    string       // the other PC's name, valid after done
}

func (s *side) confirm(ctx context.Context, a Attempt) bool {
	s.shown <- a
	select {
	case isMatch := <-s.answer:
		return isMatch
	case <-ctx.Done():
		return true // must be ignored
	}
}

func (f *fixture) start(run func(context.Context, *side) error) *side {
	ctx, cancel := context.WithCancel(f.ctx)
	s := &side{shown: make(chan Attempt, 9), answer: make(chan bool), failures: make(chan error, 9), done: make(chan error, 1), cancel: cancel, dir: f.newDir()}
	f.wg.Go(func() { s.done <- run(ctx, s) })
	return s
}

func (f *fixture) invite() *side {
	opened, client := make(chan struct{}), f.client(identity.SlotOperator, identity.RoleOperator)
	s := f.start(func(ctx context.Context, s *side) (err error) {
		s.other, err = Invite(ctx, client, Callbacks{Opened: func([]string) { close(opened) }, Confirm: s.confirm, Failed: func(err error, _ int) { s.failures <- err }})
		return err
	})
	select {
	case <-opened:
	case err := <-s.done:
		f.Fatal(err)
	}
	return s
}

func (f *fixture) joinAt(address, name string) *side {
	return f.start(func(ctx context.Context, s *side) error {
		joined, err := Join(ctx, s.dir, address, name, s.confirm)
		s.other = joined.Inviter
		return err
	})
}

func (f *fixture) join() *side { return f.joinAt(f.address, "attic") }

// dial opens a connection on which the test sends the messages.
func (f *fixture) dial() *peer {
	p := must(dialInviter(f.ctx, f.address))
	f.Cleanup(func() { p.close(nil) })
	return p
}

// commit begins an attempt, and returns after the inviter's nonce.
func (f *fixture) commit(nonce []byte) (*peer, []byte) {
	p := f.dial()
	p.send(message{Type: typeCommit, Name: "attic", Value: commitTo(nonce)})
	return p, must(p.receive(f.ctx, typeNonce, time.Hour)).Value
}

func (f *fixture) requireError(got, want error) {
	f.Helper()
	if !errors.Is(got, want) {
		f.Fatalf("got %v, want %v", got, want)
	}
}

// requireAbort checks that the next message is an abort with a reason.
func (f *fixture) requireAbort(p *peer, want error) {
	f.Helper()
	if m, ok := <-p.messages; ok {
		f.Fatalf("got a %s message, want %v", m.Type, want)
	}
	f.requireError(p.err, want)
}

func (f *fixture) requireNothingStored(attic *side) {
	f.Helper()
	if files := must(os.ReadDir(attic.dir.Path())); len(files) > 0 || f.tokens.Load() > 0 {
		f.Fatalf("files %v and %d tokens exist without both confirmations", files, f.tokens.Load())
	}
}

// requirePairing confirms on both sides, which must then succeed.
func (f *fixture) requirePairing(den, attic *side) {
	f.Helper()
	den.answer <- true
	attic.answer <- true
	f.requireError(errors.Join(<-den.done, <-attic.done), nil)
}

func (f *fixture) requireClosed() {
	f.Helper()
	synctest.Wait()
	f.requireError(<-f.join().done, ErrNotInviting)
	if f.announcements.Load() != 0 {
		f.Fatal("the invitation is still announced")
	}
}
