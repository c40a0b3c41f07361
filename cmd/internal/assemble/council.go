// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"github.com/go-json-experiment/json"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/internal/wholefile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
	"github.com/distorch/distorch/transport/node"
)

const (
	admitTimeout = 15 * time.Second
	voteEvery    = time.Second
	twinTicks    = 3 // of voteEvery: what was just written takes a moment to come back
	callTimeout  = time.Second
	// A coordinator that leads is gone once nobody listens at its port for goneAfter,
	// asked every callEvery; silence is for its lease to judge.
	callEvery = 200 * time.Millisecond
	goneAfter = 300 * time.Millisecond
	// askOthers is how long a leader is left alone whom others do not find gone.
	askOthers = time.Second
	// leadership is how long a leader that is silent goes on leading.
	leadership = 5 * time.Second
	// unledFor is how long the etcds may have no leader before most of them count as away.
	unledFor = 3 * time.Second
	// mostAddresses fit into a token.
	mostAddresses = 8
)

// council is what a coordinator knows of all of them, itself included.
type council struct {
	creds *identity.Credentials
	self  string
	etcd  *store.Embedded  // nil: the state is elsewhere
	past  identity.Cluster // the others, as the data directory has them; until all are known

	mu      sync.Mutex
	all     []*pb.CoordinatorRecord // in the order in which they joined
	changed chan struct{}
	unled   time.Time  // since when nobody leads the etcds; zero: somebody does
	lost    error      // a store.LostError while most of them are away
	heard   *witnesses // nil until the node is there
}

// missing implements store.Config's Lost.
func (k *council) missing() error {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.lost
}

// look finds out whether most of the etcds are away. A moment without a leader is
// none: they choose another.
func (k *council) look(ctx context.Context, now time.Time) {
	if k.etcd == nil {
		return
	}
	led := k.etcd.Led()
	k.mu.Lock()
	if led {
		k.unled, k.lost = time.Time{}, nil
	} else if k.unled.IsZero() {
		k.unled = now
	}
	since, all := k.unled, k.all
	k.mu.Unlock()
	if since.IsZero() || now.Sub(since) < unledFor {
		return
	}
	lost := &store.LostError{}
	for _, m := range k.etcd.Away(ctx) {
		for _, r := range all {
			if r.Member == m.ID {
				lost.Away = append(lost.Away, r.Addresses[0])
			}
		}
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	if k.etcd.Led() {
		return
	}
	k.lost = lost
}

func (k *council) records() []*pb.CoordinatorRecord {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.all
}

func newCouncil(dir identity.Dir, creds *identity.Credentials) (*council, error) {
	past, err := readOthers(dir, creds.Self().Cluster)
	return &council{creds: creds, self: creds.Self().ID, past: past, changed: make(chan struct{})}, err
}

func (k *council) take(all []*pb.CoordinatorRecord) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.all = all
	close(k.changed)
	k.changed = make(chan struct{})
}

// newer is closed when another coordinator comes, goes or moves.
func (k *council) newer() <-chan struct{} {
	k.mu.Lock()
	defer k.mu.Unlock()
	return k.changed
}

// with are the addresses of all, this one's as it knows them itself.
func (k *council) with(own identity.Cluster) identity.Cluster {
	k.mu.Lock()
	defer k.mu.Unlock()
	out, counted := identity.Cluster{ID: own.ID}, false
	add := func(c identity.Cluster) {
		out.Coordinators, out.Etcd = both(out.Coordinators, c.Coordinators), both(out.Etcd, c.Etcd)
	}
	for _, r := range k.all {
		if r.Id == k.self {
			add(own)
			counted = true
			continue
		}
		add(identity.Cluster{Coordinators: r.Addresses, Etcd: r.Etcd})
	}
	if !counted {
		add(own)
	}
	if len(k.all) == 0 {
		add(k.past)
	}
	return out
}

// known says whether the state has told who they are.
func (k *council) known() bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return len(k.all) > 0
}

// others are the addresses of the others alone.
func (k *council) others(cluster string) identity.Cluster {
	k.mu.Lock()
	defer k.mu.Unlock()
	if len(k.all) == 0 {
		return k.past
	}
	out := identity.Cluster{ID: cluster}
	for _, r := range k.all {
		if r.Id != k.self {
			out.Coordinators, out.Etcd = both(out.Coordinators, r.Addresses), both(out.Etcd, r.Etcd)
		}
	}
	return out
}

// votes says whether the etcd inside answers on its own.
func (k *council) votes() bool { return k.etcd != nil && k.etcd.Member().Votes }

// readOthers reads where the other coordinators are: an etcd without data begins with
// theirs.
func readOthers(dir identity.Dir, cluster string) (identity.Cluster, error) {
	var c identity.Cluster
	raw, err := os.ReadFile(filepath.Join(dir.Path(), backup.OthersFile))
	if errors.Is(err, fs.ErrNotExist) {
		return c, nil
	}
	if err == nil {
		err = json.Unmarshal(raw, &c)
	}
	if err != nil {
		return c, fmt.Errorf("read where the other coordinators are: %s: %w", filepath.Join(dir.Path(), backup.OthersFile), err)
	}
	if c.ID != cluster { // of a join that came to nothing
		return identity.Cluster{}, nil
	}
	if len(c.Etcd) == 0 { // of a join that was cut off after this machine was taken in
		joined, err := dir.Cluster()
		if err != nil {
			return c, err
		}
		c.Etcd = joined.Etcd
	}
	return c, nil
}

func keepOthers(dir identity.Dir, c identity.Cluster) error {
	file := filepath.Join(dir.Path(), backup.OthersFile)
	if len(c.Coordinators) == 0 {
		if err := os.Remove(file); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return nil
	}
	raw, err := json.Marshal(c)
	if err != nil {
		return err
	}
	return wholefile.Bytes(file, wholefile.Private, append(raw, '\n'))
}

// JoinCoordinators makes this machine another coordinator of a cluster by a token,
// unless it is one.
func JoinCoordinators(ctx context.Context, dir identity.Dir, token string, again bool) error {
	t, err := identity.ParseToken(token)
	if err != nil {
		return err
	}
	known, err := dir.Cluster()
	if err != nil && !errors.Is(err, identity.ErrNotJoined) {
		return err
	}
	first := !again && (err != nil || known.ID == t.Cluster)
	if _, err := dir.CA(); err == nil && first && known.ID == t.Cluster {
		return nil // joined before; the token may be used up
	}
	name, err := hostName()
	if err != nil {
		return err
	}
	if first { // before the identity: a coordinator that knows no others begins a state of its own
		if err := keepOthers(dir, identity.Cluster{ID: t.Cluster, Coordinators: t.Addresses}); err != nil {
			return room(dir, err)
		}
	}
	if _, err := identity.JoinCoordinator(ctx, dir, t, name); err != nil {
		if _, none := dir.CA(); first && none != nil {
			err = errors.Join(err, keepOthers(dir, identity.Cluster{}))
		}
		return room(dir, err)
	}
	cluster, err := dir.Cluster()
	if err != nil {
		return err
	}
	if again {
		if err := setEtcdAside(dir); err != nil {
			return err
		}
	}
	return room(dir, keepOthers(dir, identity.Cluster{ID: cluster.ID, Coordinators: both(t.Addresses, cluster.Coordinators), Etcd: cluster.Etcd}))
}

// setEtcdAside keeps the data of an etcd that the others removed out of its next start.
func setEtcdAside(dir identity.Dir) error {
	old := filepath.Join(dir.Path(), "etcd")
	err := os.Rename(old, old+".removed-"+time.Now().UTC().Format("20060102-150405"))
	if errors.Is(err, fs.ErrNotExist) {
		return nil
	}
	return err
}

// admission asks one of the other coordinators after another to take this one's etcd
// in, until one has.
func (c Coordinator) admission(creds *identity.Credentials, others identity.Cluster) func(ctx context.Context, name, url string) ([]store.Member, error) {
	return func(ctx context.Context, name, url string) ([]store.Member, error) {
		began, said := time.Now(), time.Time{}
		for {
			var errs []error
			for _, a := range others.Coordinators {
				all, err := admit(ctx, creds, a, &pb.AdmitRequest{Name: name, Url: url})
				switch status.Code(err) {
				case codes.OK:
					return all, nil
				case codes.Unimplemented:
					return nil, fmt.Errorf("coordinator %s is of a version that stays alone; install this one there first", a)
				case codes.FailedPrecondition, codes.InvalidArgument, codes.PermissionDenied:
					return nil, errors.New(status.Convert(err).Message())
				}
				errs = append(errs, fmt.Errorf("coordinator %s: %s", a, status.Convert(err).Message()))
			}
			if now := time.Now(); ctx.Err() == nil && now.Sub(began) > callTimeout*5 && now.Sub(said) >= sayAgain {
				c.Log.Warn("waiting to be taken in by another coordinator", "for", now.Sub(began).Round(time.Second), "error", errors.Join(errs...))
				said = now
			}
			if !pause(ctx, askAgain) {
				return nil, context.Cause(ctx)
			}
		}
	}
}

func admit(ctx context.Context, creds *identity.Credentials, address string, req *pb.AdmitRequest) ([]store.Member, error) {
	conn, err := dialCoordinator(creds, address, "")
	if err != nil {
		return nil, err
	}
	defer conn.Close() //nolint:errcheck // nothing is in flight
	ctx, cancel := context.WithTimeout(ctx, admitTimeout)
	defer cancel()
	res, err := pb.NewCoordinatorsClient(conn).Admit(ctx, req)
	var out []store.Member
	for _, m := range res.GetMembers() {
		out = append(out, store.Member{ID: m.Id, Name: m.Name, Peers: m.Peers, Votes: m.Votes})
	}
	return out, err
}

func dialCoordinator(creds *identity.Credentials, address, id string, more ...grpc.DialOption) (*grpc.ClientConn, error) {
	return grpc.NewClient("passthrough:///"+address, append(more, grpc.WithNoProxy(), grpc.WithDisableServiceConfig(),
		grpc.WithTransportCredentials(creds.ClientCredentials(identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}, ID: id})))...)
}

// gone implements store.Config's: it holds a connection to the coordinator that leads,
// by its address. When that breaks, nobody listens there any more, and others find the
// same, it has gone.
func (k *council) gone(ctx context.Context, address string) bool {
	conn, err := dialCoordinator(k.creds, address, "")
	if err != nil {
		return false
	}
	defer conn.Close()     //nolint:errcheck // nothing is in flight
	refused := time.Time{} // since when nobody listens
	for {
		state := conn.GetState()
		switch {
		case state == connectivity.Idle:
			conn.Connect()
		case state != connectivity.TransientFailure || !deserted(ctx, address):
			refused = time.Time{}
		case refused.IsZero():
			refused = time.Now()
			fallthrough
		case time.Since(refused) < goneAfter:
			if !pause(ctx, callEvery) {
				return false
			}
			continue
		default:
			id, heard := k.at(address)
			if id == "" {
				return false
			}
			if heard != nil && heard.confirm(ctx, id, address) {
				return true
			}
			if !pause(ctx, askOthers) {
				return false
			}
			continue
		}
		if !conn.WaitForStateChange(ctx, state) {
			return false
		}
	}
}

// at is who is at an address, and whom to ask about it; nobody where the coordinator has
// moved: it keeps the name under which it leads.
func (k *council) at(address string) (id string, heard *witnesses) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, r := range k.all {
		if slices.Contains(r.Addresses, address) {
			return r.Id, k.heard
		}
	}
	return "", nil
}

// hear has others asked before a coordinator counts as gone.
func (k *council) hear(w *witnesses) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.heard = w
}

// pause waits; false when ctx ends before.
func pause(ctx context.Context, d time.Duration) bool {
	t := time.NewTimer(d)
	defer t.Stop()
	select {
	case <-t.C:
		return true
	case <-ctx.Done():
		return false
	}
}

// reaches says whether the coordinator with an id answers at an address.
func (k *council) reaches(ctx context.Context, address, id string) bool {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	conn, err := k.creds.Dial(ctx, address, identity.ALPNControl, identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}, ID: id})
	return err == nil && conn.Close() == nil
}

// record is what this coordinator says of itself.
func (c Coordinator) record(k *council, n *node.Node, own identity.Cluster) *pb.CoordinatorRecord {
	host := displayedHostName()
	r := &pb.CoordinatorRecord{
		Id: n.ID(), Name: cmp.Or(c.Config.Agent.Name, host, n.Address()), Addresses: own.Coordinators, Etcd: own.Etcd, Version: c.Version, Pipelines: true, Islands: true, ModelCache: true,
	}
	if k.etcd != nil {
		r.Member = k.etcd.Member().ID
	}
	return r
}

// sit keeps this coordinator's record right, gives its etcd a vote when there is need,
// and ends with an error when the others have removed it.
func (c Coordinator) sit(ctx context.Context, k *council, st *store.Store, n *node.Node, own func() identity.Cluster) error {
	tick := time.NewTicker(voteEvery)
	defer tick.Stop()
	var written *pb.CoordinatorRecord
	learns := k.etcd != nil // from others, until it has a vote, and is asked through them
	for twin := 0; ; {
		if written == nil || !k.copied(written) {
			twin = 0
		} else if twin++; twin == twinTicks {
			c.Log.Warn("another coordinator has this one's identity, as a copy of its data directory does; have it leave there with `distorch leave --end-cluster`, and join with a token of its own", "address", written.Addresses[0])
		}
		if learns {
			has, err := k.etcd.Vote(ctx)
			if err != nil && ctx.Err() == nil {
				c.Log.Debug("no vote yet", "error", err)
			}
			if has {
				st.Use(k.etcd.Endpoints())
				learns = false
			}
		}
		if r := c.record(k, n, own()); written == nil || !same(r, written) {
			switch err := k.write(ctx, st, r); {
			case err == nil:
				written = r
			case errors.Is(err, store.ErrRemoved):
				return err
			case ctx.Err() == nil:
				c.Log.Warn("this coordinator's addresses are not told to the others", "error", err)
			}
		}
		k.look(ctx, time.Now())
		select {
		case <-tick.C:
		case <-k.ended():
			if ctx.Err() != nil {
				return nil
			}
			return k.etcd.Ended()
		case <-ctx.Done():
			return nil
		}
	}
}

// cutOff says that there are other coordinators, and etcd has no majority with this one.
func (k *council) cutOff() bool { return k.etcd != nil && !k.etcd.Led() && len(k.records()) > 1 }

// served takes others in and removes them.
func (k *council) served(st *store.Store, log *slog.Logger) *coordinator.Council {
	c := &coordinator.Council{Store: st, Self: k.self, All: k.records, Answers: k.reaches, Log: log}
	if k.etcd != nil {
		c.Etcd = k.etcd
	}
	return c
}

// copied says whether another process has written this coordinator's record.
func (k *council) copied(own *pb.CoordinatorRecord) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	return slices.ContainsFunc(k.all, func(r *pb.CoordinatorRecord) bool { return r.Id == k.self && !slices.Equal(r.Addresses, own.Addresses) })
}

// ended is closed when the etcd inside has ended.
func (k *council) ended() <-chan struct{} {
	if k.etcd == nil {
		return nil
	}
	return k.etcd.Done()
}

// write puts the record into the cluster's state. Where that is in an etcd of its own, one
// that was removed would come back with its next start: it is an ErrRemoved.
func (k *council) write(ctx context.Context, st *store.Store, r *pb.CoordinatorRecord) error {
	if _, err := store.Get(ctx, st, store.RemovedKey(r.Id)); !errors.Is(err, store.ErrNotFound) {
		return cmp.Or(err, store.ErrRemoved)
	}
	if k.etcd != nil {
		if err := k.etcd.Reach(ctx); err != nil {
			return err
		}
	}
	if err := st.Rename(ctx, r.Addresses[0]); err != nil {
		return err
	}
	r.JoinedUnix = time.Now().Unix()
	if old, err := store.Get(ctx, st, store.CoordinatorKey(r.Id)); err == nil {
		r.JoinedUnix = old.Value.GetJoinedUnix()
	}
	_, err := store.Put(ctx, st, store.CoordinatorKey(r.Id), r)
	return err
}

func same(a, b *pb.CoordinatorRecord) bool {
	return slices.Equal(a.Addresses, b.Addresses) && slices.Equal(a.Etcd, b.Etcd) && a.Member == b.Member
}

// follow takes in who else is a coordinator until ctx ends.
func (c Coordinator) follow(ctx context.Context, k *council, st *store.Store) error {
	seated := false
	return coordinator.Follow(ctx, st, func(all []*pb.CoordinatorRecord) error {
		here := slices.ContainsFunc(all, func(r *pb.CoordinatorRecord) bool { return r.Id == k.self })
		if seated && !here {
			return store.ErrRemoved
		}
		seated = here
		k.take(all)
		return nil
	})
}
