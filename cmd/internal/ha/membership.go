// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package ha

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/cmd/internal/hostport"
	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/migrate"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

const (
	// LeaderLease is the longest time for which an unresponsive leader keeps the leadership.
	LeaderLease = 5 * time.Second
	// quorumTimeout is how long etcd may be without a leader before the quorum counts as lost.
	quorumTimeout = 3 * time.Second
	// registerInterval is how often a coordinator checks its own record and the quorum.
	registerInterval = time.Second
	// duplicateTicks is for how many register intervals the stored record must differ from the
	// written one to prove a duplicate identity. A write takes a moment to arrive in the watch.
	duplicateTicks = 3
)

// Membership is one coordinator's view of all coordinators, including itself.
type Membership struct {
	creds *identity.Credentials
	self  string
	log   *slog.Logger
	etcd  *store.Embedded  // nil with an external etcd
	saved identity.Cluster // the peers from the data directory, used until the records are loaded

	mu         sync.Mutex
	all        []*pb.CoordinatorRecord // in the order in which they joined
	changed    chan struct{}
	leaderless time.Time // since when etcd has no leader; zero while it has one
	lost       error     // a store.LostError while the quorum is lost
	prober     *Prober   // nil until SetProber
}

// NewMembership returns a membership that starts with the peers saved in dir.
func NewMembership(dir identity.Dir, creds *identity.Credentials, log *slog.Logger) (*Membership, error) {
	saved, err := loadPeers(dir, creds.Self().Cluster)
	return &Membership{creds: creds, self: creds.Self().ID, log: log, saved: saved, changed: make(chan struct{})}, err
}

// StartEtcd starts the embedded etcd. If peers are known, an etcd without data joins theirs.
func (m *Membership) StartEtcd(ctx context.Context, cfg store.EmbeddedConfig) (_ *store.Embedded, err error) {
	cfg.Name = m.self
	if len(m.saved.Coordinators) > 0 {
		cfg.Join = m.requestAdmission
	}
	m.etcd, err = store.StartEmbedded(ctx, cfg)
	return m.etcd, err
}

// Credentials returns this coordinator's credentials.
func (m *Membership) Credentials() *identity.Credentials { return m.creds }

// SavedEtcd returns the URLs of the peers' etcd servers as the data directory has them.
func (m *Membership) SavedEtcd() []string { return m.saved.Etcd }

// Records returns the records of all coordinators, in the order in which they joined.
func (m *Membership) Records() []*pb.CoordinatorRecord {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.all
}

func (m *Membership) update(all []*pb.CoordinatorRecord) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.all = all
	close(m.changed)
	m.changed = make(chan struct{})
}

// changes returns a channel that is closed when a coordinator joins, leaves or moves.
func (m *Membership) changes() <-chan struct{} {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.changed
}

// isLoaded reports whether the records have been read from the cluster's state.
func (m *Membership) isLoaded() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return len(m.all) > 0
}

// Addresses returns the addresses of all coordinators. This coordinator's are taken from own.
func (m *Membership) Addresses(own identity.Cluster) identity.Cluster {
	m.mu.Lock()
	defer m.mu.Unlock()
	out, counted := identity.Cluster{ID: own.ID}, false
	add := func(c identity.Cluster) {
		out.Coordinators, out.Etcd = hostport.Union(out.Coordinators, c.Coordinators), hostport.Union(out.Etcd, c.Etcd)
	}
	for _, r := range m.all {
		if r.Id == m.self {
			add(own)
			counted = true
			continue
		}
		add(identity.Cluster{Coordinators: r.Addresses, Etcd: r.Etcd})
	}
	if !counted {
		add(own)
	}
	if len(m.all) == 0 {
		add(m.saved)
	}
	return out
}

// Peers returns the addresses of the other coordinators.
func (m *Membership) Peers(cluster string) identity.Cluster {
	m.mu.Lock()
	defer m.mu.Unlock()
	if len(m.all) == 0 {
		return m.saved
	}
	out := identity.Cluster{ID: cluster}
	for _, r := range m.all {
		if r.Id != m.self {
			out.Coordinators, out.Etcd = hostport.Union(out.Coordinators, r.Addresses), hostport.Union(out.Etcd, r.Etcd)
		}
	}
	return out
}

// IsVoter reports whether the embedded etcd is a voting member. A learner serves no requests.
func (m *Membership) IsVoter() bool { return m.etcd != nil && m.etcd.Member().Votes }

// IsPartitioned reports whether there are other coordinators and this one is outside the quorum.
func (m *Membership) IsPartitioned() bool {
	return m.etcd != nil && !m.etcd.Led() && len(m.Records()) > 1
}

// QuorumError returns a store.LostError while the quorum is lost, and nil otherwise.
func (m *Membership) QuorumError() error {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.lost
}

// checkQuorum updates QuorumError. A short time without an etcd leader is a normal election.
func (m *Membership) checkQuorum(ctx context.Context, now time.Time) {
	if m.etcd == nil {
		return
	}
	led := m.etcd.Led()
	m.mu.Lock()
	if led {
		m.leaderless, m.lost = time.Time{}, nil
	} else if m.leaderless.IsZero() {
		m.leaderless = now
	}
	since, all := m.leaderless, m.all
	m.mu.Unlock()
	if since.IsZero() || now.Sub(since) < quorumTimeout {
		return
	}
	lost := &store.LostError{}
	for _, away := range m.etcd.Away(ctx) {
		for _, r := range all {
			if r.Member == away.ID {
				lost.Away = append(lost.Away, r.Addresses[0])
			}
		}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.etcd.Led() {
		return
	}
	m.lost = lost
}

// Run keeps this coordinator's record up to date, promotes its etcd to a voter when one is needed,
// and checks the quorum. It returns an error when the others have removed this coordinator. The
// function record returns the current record, without the etcd member.
func (m *Membership) Run(ctx context.Context, st *store.Store, record func() *pb.CoordinatorRecord) error {
	tick := time.NewTicker(registerInterval)
	defer tick.Stop()
	var written *pb.CoordinatorRecord
	learner := m.etcd != nil // a learner's requests go through the peers
	for mismatches := 0; ; {
		if written == nil || !m.isDuplicated(written) {
			mismatches = 0
		} else if mismatches++; mismatches == duplicateTicks {
			m.log.Warn("another coordinator has the same identity, probably from a copy of this data directory; run `distorch leave --end-cluster` on the copy, and join it with its own token", "address", written.Addresses[0])
		}
		if learner {
			promoted, err := m.etcd.Vote(ctx)
			if err != nil && ctx.Err() == nil {
				m.log.Debug("etcd member is not a voter yet", "error", err)
			}
			if promoted {
				st.Use(hostport.URLs([]string{hostport.Loopback(m.etcd.Address())}))
				learner = false
			}
		}
		r := record()
		if m.etcd != nil {
			r.Member = m.etcd.Member().ID
		}
		if written == nil || !sameAddresses(r, written) {
			switch err := m.Register(ctx, st, r); {
			case err == nil:
				written = r
			case errors.Is(err, store.ErrRemoved):
				return err
			case ctx.Err() == nil:
				m.log.Warn("cannot publish this coordinator's addresses", "error", err)
			}
		}
		m.checkQuorum(ctx, time.Now())
		select {
		case <-tick.C:
		case <-m.etcdDone():
			if ctx.Err() != nil {
				return nil
			}
			return m.etcd.Ended()
		case <-ctx.Done():
			return nil
		}
	}
}

// isDuplicated reports whether another process has overwritten this coordinator's record.
func (m *Membership) isDuplicated(own *pb.CoordinatorRecord) bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.ContainsFunc(m.all, func(r *pb.CoordinatorRecord) bool { return r.Id == m.self && !slices.Equal(r.Addresses, own.Addresses) })
}

// etcdDone returns a channel that is closed when the embedded etcd has stopped.
func (m *Membership) etcdDone() <-chan struct{} {
	if m.etcd == nil {
		return nil
	}
	return m.etcd.Done()
}

// Register writes this coordinator's record. It returns store.ErrRemoved for a removed coordinator,
// which could otherwise return at its next start if etcd is external.
func (m *Membership) Register(ctx context.Context, st *store.Store, r *pb.CoordinatorRecord) error {
	if _, err := store.Get(ctx, st, store.RemovedKey(r.Id)); !errors.Is(err, store.ErrNotFound) {
		return cmp.Or(err, store.ErrRemoved)
	}
	if m.etcd != nil {
		if err := m.etcd.Reach(ctx); err != nil {
			return err
		}
	}
	if err := st.Rename(ctx, r.Addresses[0]); err != nil {
		return err
	}
	r.JoinedUnix = time.Now().Unix()
	if old, err := store.Get(ctx, st, store.CoordinatorKey(r.Id)); err == nil {
		r.JoinedUnix = old.Value.GetJoinedUnix()
		migrate.CoordinatorRecord(r, old.Value)
	}
	_, err := store.Put(ctx, st, store.CoordinatorKey(r.Id), r)
	return err
}

func sameAddresses(a, b *pb.CoordinatorRecord) bool {
	return slices.Equal(a.Addresses, b.Addresses) && slices.Equal(a.Etcd, b.Etcd) && a.Member == b.Member
}

// Follow tracks the coordinators' records until ctx ends or this coordinator is removed.
func (m *Membership) Follow(ctx context.Context, st *store.Store) error {
	registered := false
	return coordinator.Follow(ctx, st, func(all []*pb.CoordinatorRecord) error {
		listed := slices.ContainsFunc(all, func(r *pb.CoordinatorRecord) bool { return r.Id == m.self })
		if registered && !listed {
			return store.ErrRemoved
		}
		registered = listed
		m.update(all)
		return nil
	})
}

// Service returns the gRPC service that admits, lists and removes coordinators.
func (m *Membership) Service(st *store.Store) *coordinator.Council {
	c := &coordinator.Council{Store: st, Self: m.self, All: m.Records, Answers: m.isReachable, Log: m.log}
	if m.etcd != nil {
		c.Etcd = m.etcd
	}
	return c
}
