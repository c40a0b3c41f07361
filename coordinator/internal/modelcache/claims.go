// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/holds"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// ClaimTTL is how long the claims of a crashed coordinator last.
	ClaimTTL = 15 * time.Second
	// claimTimeout bounds the wait for a claim to be stored. Without a quorum nothing is evicted,
	// and runs go on without claims.
	claimTimeout = 2 * time.Second
	// expireInterval is the interval at which holds are checked for timeouts.
	expireInterval = 250 * time.Millisecond
)

// Config configures a Cache.
type Config struct {
	Store *store.Store
	State *clusterstate.Follower
	Log   *slog.Logger
	Self  string // the coordinator's id
	// IdleTimeout is how long an entry without a claim stays on its GPUs. 0 means no limit.
	IdleTimeout time.Duration
}

// Cache tracks which entries this coordinator's clients hold, and stores the holds as claim
// records, so that the leader evicts no entry that is in use. It is safe for concurrent use.
type Cache struct {
	Config
	lease   *store.Lease
	process string        // prefix of ClaimRecord.Process
	wake    chan struct{} // holds one token when the holds have changed

	mu      sync.Mutex
	holds   holds.Table
	records map[string]*pb.ClaimRecord // by entry: stored, or about to be
	demands map[demandKey]timedDemand
	users   map[userKey]time.Time // the latest request
	serial  uint64                // makes each claim differ from earlier ones on its entry
	usedAt  map[string]int64      // by entry: the newest revision at which any coordinator claimed it

	idleSince map[string]time.Time // by entry; absent while it is claimed
}

// New returns a cache without holds.
func New(cfg Config) (*Cache, error) {
	lease, err := cfg.Store.NewLease(store.LeaseConfig{TTL: ClaimTTL})
	return &Cache{
		Config: cfg, lease: lease, process: rand.Text(), wake: make(chan struct{}, 1), idleSince: map[string]time.Time{},
		records: map[string]*pb.ClaimRecord{}, usedAt: map[string]int64{}, demands: map[demandKey]timedDemand{}, users: map[userKey]time.Time{},
	}, err
}

// update changes the holds under the lock, and has the records written.
func (cl *Cache) update(change func(*holds.Table)) {
	cl.mu.Lock()
	change(&cl.holds)
	cl.mu.Unlock()
	select {
	case cl.wake <- struct{}{}:
	default:
	}
}

// Observe records which entries a new state shows in use.
func (cl *Cache) Observe(st *store.State) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	cl.observeIdle(st, time.Now())
	maps.DeleteFunc(cl.usedAt, func(name string, _ int64) bool { return st.Specs[name].Value == nil })
	for of := range st.Claims {
		cl.usedAt[of.Of] = st.Revision
	}
}

// claimants returns the clients that claim an entry, sorted, and the revision of the oldest claim, which
// is 0 if the entry is idle. Claims that this coordinator made before a restart do not count.
func (cl *Cache) claimants(st *store.State, entry string) (clients []string, since int64) {
	for of, e := range st.Claims {
		if of.Of != entry || of.Node == cl.Self && !strings.HasPrefix(e.Value.GetProcess(), cl.process) {
			continue
		}
		clients, since = append(clients, e.Value.GetClients()...), min(cmp.Or(since, e.Created), e.Created)
	}
	slices.Sort(clients)
	return slices.Compact(clients), since
}

// isStored reports whether a state has this coordinator's current claim on an entry.
func (cl *Cache) isStored(st *store.State, entry string) bool {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	own := cl.records[entry]
	return own != nil && st.Claims[store.NodeOf{Of: entry, Node: cl.Self}].Value.GetProcess() == own.GetProcess()
}

// changes expires holds and returns the records to write, by entry. A nil record is to be deleted.
func (cl *Cache) changes(st *store.State, now time.Time) (out map[string]*pb.ClaimRecord, empty bool) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	cl.holds.Expire(now, func(entry string) holds.Phase { return phaseOf(st, entry) })
	wanted, demands := cl.holds.Claims(), cl.largestDemands(now)
	out = map[string]*pb.ClaimRecord{}
	for entry := range cl.records {
		if wanted[entry] == nil {
			out[entry] = nil
			delete(cl.records, entry)
		}
	}
	for entry, clients := range wanted {
		if old := cl.records[entry]; !slices.Equal(old.GetClients(), clients) || !proto.Equal(old.GetDemand(), demands[entry]) {
			cl.serial++
			out[entry] = &pb.ClaimRecord{Clients: clients, Demand: demands[entry], Process: cmp.Or(old.GetProcess(), fmt.Sprint(cl.process, "-", cl.serial))}
			cl.records[entry] = out[entry]
		}
	}
	return out, cl.holds.Empty()
}

// phaseOf returns whether an entry waits, loads or neither.
func phaseOf(st *store.State, entry string) holds.Phase {
	phase := holds.Ready
	for _, name := range namesOf(st, entry) {
		d := &pb.DeploymentStatus{Spec: st.Specs[name].Value, Plan: st.Plans[name].Value}
		if d.Plan.GetEviction().GetWaiting() {
			return holds.Waiting
		}
		if ready, _, _ := readiness.Check(st, d); !ready && d.Plan.GetInfeasible() == "" && readiness.Refusal(st, d.Plan) == "" {
			phase = holds.Loading
		}
	}
	return phase
}

// Run keeps the lease of the claims alive and writes their records, until ctx ends.
func (cl *Cache) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return cl.lease.Run(ctx) })
	g.Go(func() error { return cl.writeClaims(ctx) })
	return g.Wait()
}

// writeClaims writes the claim records until ctx ends.
func (cl *Cache) writeClaims(ctx context.Context) error {
	for {
		st, newer, err := cl.State.Wait(ctx)
		if err != nil {
			return nil //nolint:nilerr // ctx has ended
		}
		changes, empty := cl.changes(st, time.Now())
		for entry, record := range changes {
			write, cancel := context.WithTimeout(ctx, claimTimeout)
			if record == nil {
				err = store.DeleteLeased(write, cl.lease, store.ClaimKey(entry, cl.Self))
			} else {
				err = store.PutLeased(write, cl.lease, store.ClaimKey(entry, cl.Self), record)
			}
			if cancel(); err != nil {
				cl.Log.Debug("cannot write the claim; retrying when etcd answers", "deployment", entry, "error", err)
			}
		}
		var tick <-chan time.Time
		if !empty {
			tick = time.After(expireInterval)
		}
		select {
		case <-cl.wake:
		case <-newer:
		case <-tick:
		case <-ctx.Done():
			return nil
		}
	}
}

// Hold keeps a cache entry loaded during a request of a client's run. See Coordinator.Hold.
func (cl *Cache) Hold(ctx context.Context, client, deployment, run string, begun bool) (release func(), err error) {
	st, newer, err := cl.State.Wait(ctx)
	if err != nil {
		return nil, err
	}
	spec := st.Specs[deployment].Value
	if spec == nil { // it may have been written a moment ago
		e, _ := store.Get(ctx, cl.Store, store.SpecKey(deployment)) // the request itself reports an unknown name
		spec = e.Value
	}
	if spec.GetClient() == "" {
		return func() {}, nil
	}
	key := holds.Key{Entry: EntryName(spec), Client: client, Run: run}
	release = func() { cl.update(func(t *holds.Table) { t.Finish(key, time.Now()) }) }
	for counted := false; ; counted = true {
		ahead, first := waiterFor(st, key.Entry), false
		cl.update(func(t *holds.Table) {
			if !counted {
				t.Begin(key)
			}
			if begun || ahead == "" || t.Admitted(key) {
				ahead, first = "", t.Admit(key)
			}
		})
		if first {
			cl.awaitClaim(ctx, key.Entry)
		}
		if ahead == "" {
			return release, nil
		}
		select {
		case <-newer:
			st, newer, err = cl.State.Wait(ctx)
		case <-ctx.Done():
			err = ctx.Err()
		}
		if err != nil {
			release()
			return nil, &endpoint.WaitedError{Err: context.Cause(ctx), For: "its turn: " + queuedBehind(ahead)}
		}
	}
}

// EndRun releases the cache entries that a client's run holds.
func (cl *Cache) EndRun(client, run string) {
	cl.update(func(t *holds.Table) { t.End(holds.Key{Client: client, Run: run}) })
}

// Reserve has a cache entry loaded, and keeps it for the client's next run. It does not wait
// for the client's turn. It reports whether the entry may have been evicted until now.
func (cl *Cache) Reserve(ctx context.Context, client string, st *store.State, spec *pb.DeploymentSpec) (first bool) {
	if spec.GetClient() == "" {
		return false
	}
	key := holds.Key{Entry: EntryName(spec), Client: client}
	contended := waiterFor(st, key.Entry) != ""
	cl.update(func(t *holds.Table) {
		if claims, _ := t.OfClient(key.Entry, client); contended && claims {
			return // a renewal would let polling starve the other deployment
		}
		if t.Begin(key); !contended {
			first = t.Admit(key)
		}
		t.Finish(key, time.Now())
	})
	if first {
		cl.awaitClaim(ctx, key.Entry)
	}
	return first
}

// awaitClaim returns when the newest state has this coordinator's claim on an entry. That state
// shows every eviction that preceded the claim, and no eviction can follow it.
func (cl *Cache) awaitClaim(ctx context.Context, entry string) {
	cl.State.Await(ctx, claimTimeout, func(st *store.State) bool { return st != nil && cl.isStored(st, entry) })
}

// waiterFor returns a deployment that waits for the runs on an entry to end, or "".
func waiterFor(st *store.State, entry string) (name string) {
	for other, e := range st.Plans {
		if slices.Contains(e.Value.GetEviction().GetBlockedBy(), entry) && (name == "" || other < name) {
			name = other
		}
	}
	return name
}

func queuedBehind(deployment string) string {
	return "deployment " + deployment + " asked for the same memory first"
}
