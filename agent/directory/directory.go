// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package directory tracks the addresses of a node's coordinators and etcd members as they change.
//
// The commands that assemble an agent import this package. It trusts a coordinator by its
// certificate, at any address. It must not import the store or the coordinator.
package directory

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/gossip"
	"github.com/distorch/distorch/transport/identity"
)

const (
	askTimeout = 3 * time.Second
	// maxKnown is how many addresses of coordinators are kept: former ones come
	// last.
	maxKnown = 8
	// The waits between questions: while a coordinator answers, and while none does.
	renewEvery = time.Minute
	retryEvery = 5 * time.Second
)

// Ask has the coordinators at some host:port say where their cluster is reached.
// It waits for all of them and joins what they say, in the order of addresses;
// an error means that nobody answered.
func Ask(ctx context.Context, creds *identity.Credentials, addresses []string) (identity.Cluster, error) {
	told, _, err := askAll(ctx, creds, addresses)
	return told, err
}

// askAll is Ask that also returns, by coordinator id, the first address at which each one answered.
func askAll(ctx context.Context, creds *identity.Credentials, addresses []string) (identity.Cluster, map[string]string, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, askTimeout, fmt.Errorf("no answer in %v", askTimeout))
	defer cancel()
	answers, errs := make([]*pb.AddressesResponse, len(addresses)), make([]error, len(addresses))
	peers := make([]peer.Peer, len(addresses))
	var wg sync.WaitGroup
	for i, a := range addresses {
		wg.Go(func() {
			if answers[i], errs[i] = ask(ctx, creds, a, &peers[i]); errs[i] != nil {
				errs[i] = fmt.Errorf("coordinator %s: %w", a, errs[i])
			}
		})
	}
	wg.Wait()
	told := identity.Cluster{ID: creds.Self().Cluster}
	reached := map[string]string{}
	for i, a := range answers {
		if p, err := identity.PeerFromContext(peer.NewContext(ctx, &peers[i])); err == nil && a != nil {
			reached[p.ID] = cmp.Or(reached[p.ID], addresses[i])
		}
		told.Coordinators = join(told.Coordinators, a.GetCoordinators())
		told.Etcd = join(told.Etcd, a.GetEtcd())
	}
	if len(told.Coordinators) == 0 || len(told.Etcd) == 0 {
		return told, nil, errors.Join(append(errs, errors.New("no coordinator reported the cluster's addresses"))...)
	}
	return told, reached, nil
}

func ask(ctx context.Context, creds *identity.Credentials, address string, from *peer.Peer) (*pb.AddressesResponse, error) {
	conn, err := dial(ctx, creds, address)
	if err != nil {
		return nil, err
	}
	defer conn.Close() //nolint:errcheck // nothing is in flight
	return pb.NewDirectoryClient(conn).Addresses(ctx, &pb.AddressesRequest{}, grpc.Peer(from))
}

func dial(ctx context.Context, creds *identity.Credentials, address string) (*grpc.ClientConn, error) {
	return network.NewClient(ctx, address, creds.ClientCredentials(identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}}))
}

// Staying has the coordinators at some host:port say which deployments this node still has.
func Staying(ctx context.Context, creds *identity.Credentials, addresses []string) ([]*pb.Staying, error) {
	res, err := first(ctx, creds, addresses, pb.NewDirectoryClient, func(ctx context.Context, d pb.DirectoryClient) (*pb.StayingResponse, error) {
		return d.Staying(ctx, &pb.StayingRequest{})
	})
	return res.GetStaying(), err
}

// Labels has the coordinators at some host:port say how Kubernetes labels this machine.
func Labels(ctx context.Context, creds *identity.Credentials, addresses []string) (map[string]string, error) {
	res, err := first(ctx, creds, addresses, pb.NewDirectoryClient, func(ctx context.Context, d pb.DirectoryClient) (*pb.LabelsResponse, error) {
		return d.Labels(ctx, &pb.LabelsRequest{})
	})
	return res.GetLabels(), err
}

// Measured has one of the coordinators at some host:port keep files of what this node
// measured or, without any, give those that are kept.
func Measured(ctx context.Context, creds *identity.Credentials, addresses []string, keep map[string][]byte) (map[string][]byte, error) {
	req := &pb.MeasuredRequest{}
	if len(keep) > 0 {
		req.Keep = &pb.Measurements{Files: keep}
	}
	res, err := first(ctx, creds, addresses, pb.NewDirectoryClient, func(ctx context.Context, d pb.DirectoryClient) (*pb.MeasuredResponse, error) {
		return d.Measured(ctx, req)
	})
	return res.GetKept().GetFiles(), err
}

// first asks coordinators at once; the first answer counts.
func first[C, A any](ctx context.Context, creds *identity.Credentials, addresses []string, newClient func(grpc.ClientConnInterface) C, ask func(context.Context, C) (*A, error)) (*A, error) {
	ctx, cancel := context.WithTimeoutCause(ctx, askTimeout, fmt.Errorf("no answer in %v", askTimeout))
	var asking sync.WaitGroup
	defer asking.Wait()
	defer cancel()
	answers, errs := make(chan *A, len(addresses)), make(chan error, len(addresses))
	for _, a := range addresses {
		asking.Go(func() {
			conn, err := dial(ctx, creds, a)
			if err != nil {
				errs <- err
				return
			}
			defer conn.Close() //nolint:errcheck // nothing is in flight
			answer, err := ask(ctx, newClient(conn))
			if err != nil {
				errs <- fmt.Errorf("coordinator %s: %w", a, err)
				return
			}
			answers <- answer
		})
	}
	failed := []error{errors.New("no coordinator answers")}
	for range addresses {
		select {
		case a := <-answers:
			return a, nil
		case err := <-errs:
			failed = append(failed, err)
		}
	}
	return nil, errors.Join(failed...)
}

// Renew is what is known after coordinators have told something: what they say,
// and behind it the coordinators known before, one of which may be away.
func Renew(known, told identity.Cluster) identity.Cluster {
	all := join(told.Coordinators, known.Coordinators)
	return identity.Cluster{ID: known.ID, Etcd: told.Etcd, Coordinators: all[:min(len(all), maxKnown)]}
}

// join is two lists in one, each address once.
func join(a, b []string) []string {
	out := slices.Clone(a)
	for _, s := range b {
		if !slices.Contains(out, s) {
			out = append(out, s)
		}
	}
	return out
}

// Config of a Keeper. Log may be nil.
type Config struct {
	Credentials *identity.Credentials
	Dir         identity.Dir
	// Beside a coordinator, on its machine, the data directory is that one's to write.
	Beside bool
	// Changed is told of etcd's addresses when they change. It may be nil.
	Changed func(etcd []string)
	Every   time.Duration // between questions; 0: a minute; at most 5 s while no coordinator answers
	Log     *slog.Logger

	// Search returns further addresses to try when the cluster is lost. They need not be trustworthy.
	// It may be nil.
	Search func(context.Context) []string
	// IsConnected reports whether etcd answers. Run calls it every 5 s. If it is nil, Run never searches.
	IsConnected func(context.Context) bool
}

// Keeper renews a data directory's addresses: it asks coordinators, and is told by
// those that start or move.
type Keeper struct {
	pb.UnimplementedFollowerServer
	cfg Config

	mu      sync.Mutex        // held from reading the file to writing it, too
	telling map[string]string // coordinators' addresses by their ids
}

// Seeds are the coordinators that have told where they are.
func (k *Keeper) Seeds() (out []gossip.Seed) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for id, address := range k.telling {
		out = append(out, gossip.Seed{Node: id, Addr: address})
	}
	return out
}

// New returns a keeper; Run does the work.
func New(cfg Config) *Keeper {
	if cfg.Log == nil {
		cfg.Log = slog.New(slog.DiscardHandler)
	}
	return &Keeper{cfg: cfg, telling: map[string]string{}}
}

// Run asks the coordinators now and then until ctx ends, more often while none
// answers.
func (k *Keeper) Run(ctx context.Context) error {
	var watching sync.WaitGroup
	defer watching.Wait()
	if k.cfg.IsConnected != nil && !k.cfg.Beside {
		watching.Go(func() { k.watchConnection(ctx) })
	}
	for !k.cfg.Beside {
		wait := cmp.Or(k.cfg.Every, renewEvery)
		if err := k.renew(ctx); err != nil && ctx.Err() == nil {
			k.cfg.Log.Debug("cannot refresh the cluster's addresses", "error", err)
			wait = min(wait, retryEvery)
		}
		if !backoff.Sleep(ctx, wait) {
			return nil
		}
	}
	return nil
}

func (k *Keeper) renew(ctx context.Context) error {
	known, err := k.cfg.Dir.Cluster()
	if err != nil {
		return err
	}
	return k.renewFrom(ctx, known.Coordinators)
}

// renewFrom saves the cluster's addresses as the coordinators at some addresses report them.
func (k *Keeper) renewFrom(ctx context.Context, addresses []string) error {
	told, reached, err := askAll(ctx, k.cfg.Credentials, addresses)
	if err != nil {
		return err
	}
	if k.cfg.Search != nil { // gossip knows only the address with which a coordinator started
		k.mu.Lock()
		maps.Copy(k.telling, reached)
		k.mu.Unlock()
	}
	return k.take(ctx, told)
}

// Moved implements distorchv1.FollowerServer.
func (k *Keeper) Moved(ctx context.Context, req *pb.MovedRequest) (*pb.MovedResponse, error) {
	p, err := identity.PeerFromContext(ctx)
	switch {
	case err != nil:
		return nil, status.Error(codes.Unauthenticated, err.Error())
	case p.Role != identity.RoleCoordinator:
		return nil, status.Errorf(codes.PermissionDenied, "%s may not say where the cluster is: coordinators do", p)
	case len(req.GetCoordinators()) == 0 || len(req.GetEtcd()) == 0:
		return nil, status.Error(codes.InvalidArgument, "addresses of a coordinator and of etcd are both needed")
	}
	if err := k.take(ctx, identity.Cluster{Coordinators: req.GetCoordinators(), Etcd: req.GetEtcd()}); err != nil {
		return nil, status.Error(codes.Internal, err.Error())
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	k.telling[p.ID] = cmp.Or(req.GetOwn(), req.GetCoordinators()[0])
	return &pb.MovedResponse{}, nil
}

// take keeps and uses what coordinators say.
func (k *Keeper) take(ctx context.Context, told identity.Cluster) error {
	if k.cfg.Beside {
		return nil
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	known, err := k.cfg.Dir.Cluster()
	if err != nil {
		return err
	}
	next := Renew(known, told)
	if slices.Equal(next.Etcd, known.Etcd) && slices.Equal(next.Coordinators, known.Coordinators) {
		return nil
	}
	if err := k.cfg.Dir.SaveCluster(next); err != nil {
		return err
	}
	k.cfg.Log.Info("the cluster's addresses have changed", "coordinators", next.Coordinators, "etcd", next.Etcd)
	if k.cfg.Changed != nil {
		k.cfg.Changed(Endpoints(ctx, next.Etcd, Resolve))
	}
	return nil
}
