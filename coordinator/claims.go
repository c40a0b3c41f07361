// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"crypto/rand"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/holds"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// claimTTL is how long the claims of a crashed coordinator last.
	claimTTL = 15 * time.Second
	// claimTimeout bounds the wait for a claim to be stored. Without a quorum nothing is evicted,
	// and runs go on without claims.
	claimTimeout = 2 * time.Second
	// expireEvery is the interval at which holds are checked for timeouts.
	expireEvery = 250 * time.Millisecond
)

// claims turns the holds of this coordinator's clients into claim records in the store.
type claims struct {
	lease   *store.Lease
	id      string        // of this coordinator
	process string        // prefix of ClaimRecord.Process
	wake    chan struct{} // holds one token when the holds have changed

	mu       sync.Mutex
	holds    holds.Table
	records  map[string]*pb.ClaimRecord // by entry: stored, or about to be
	serial   uint64                     // makes each claim differ from earlier ones on its entry
	lastUsed map[string]int64           // by entry: the newest revision at which any coordinator claimed it
}

func newClaims(s *store.Store, coordinator string) (*claims, error) {
	lease, err := s.NewLease(store.LeaseConfig{TTL: claimTTL})
	return &claims{
		lease: lease, id: coordinator, process: rand.Text(), wake: make(chan struct{}, 1),
		records: map[string]*pb.ClaimRecord{}, lastUsed: map[string]int64{},
	}, err
}

// update changes the holds under the lock, and has the records written.
func (cl *claims) update(change func(*holds.Table)) {
	cl.mu.Lock()
	change(&cl.holds)
	cl.mu.Unlock()
	select {
	case cl.wake <- struct{}{}:
	default:
	}
}

// follow records which entries a new state shows in use.
func (cl *claims) follow(st *store.State) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	maps.DeleteFunc(cl.lastUsed, func(name string, _ int64) bool { return st.Specs[name].Value == nil })
	for of := range st.Claims {
		cl.lastUsed[of.Of] = st.Revision
	}
}

// of returns the clients that claim an entry, sorted, and the revision of the oldest claim, which
// is 0 if the entry is idle. Claims that this coordinator made before a restart do not count.
func (cl *claims) of(st *store.State, entry string) (clients []string, since int64) {
	for of, e := range st.Claims {
		if of.Of != entry || of.Node == cl.id && !strings.HasPrefix(e.Value.GetProcess(), cl.process) {
			continue
		}
		clients, since = append(clients, e.Value.GetClients()...), min(cmp.Or(since, e.Created), e.Created)
	}
	slices.Sort(clients)
	return slices.Compact(clients), since
}

// isStored reports whether a state has this coordinator's current claim on an entry.
func (cl *claims) isStored(st *store.State, entry string) bool {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	own := cl.records[entry]
	return own != nil && st.Claims[store.NodeOf{Of: entry, Node: cl.id}].Value.GetProcess() == own.GetProcess()
}

// changes expires holds and returns the records to write, by entry. A nil record is to be deleted.
func (cl *claims) changes(st *store.State, now time.Time) (out map[string]*pb.ClaimRecord, empty bool) {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	cl.holds.Expire(now, func(entry string) holds.Phase { return phaseOf(st, entry) })
	wanted := cl.holds.Claims()
	out = map[string]*pb.ClaimRecord{}
	for entry := range cl.records {
		if wanted[entry] == nil {
			out[entry] = nil
			delete(cl.records, entry)
		}
	}
	for entry, clients := range wanted {
		if old := cl.records[entry]; !slices.Equal(old.GetClients(), clients) {
			cl.serial++
			out[entry] = &pb.ClaimRecord{Clients: clients, Process: cmp.Or(old.GetProcess(), fmt.Sprint(cl.process, "-", cl.serial))}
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
		if ready, _, _ := readiness(st, d); !ready && d.Plan.GetInfeasible() == "" {
			phase = holds.Loading
		}
	}
	return phase
}

// keepClaims writes the claim records until ctx ends.
func (c *Coordinator) keepClaims(ctx context.Context) error {
	cl := c.claims
	for {
		st, newer, err := c.State(ctx)
		if err != nil {
			return nil //nolint:nilerr // ctx has ended
		}
		changes, empty := cl.changes(st, time.Now())
		for entry, record := range changes {
			write, cancel := context.WithTimeout(ctx, claimTimeout)
			if record == nil {
				err = store.DeleteLeased(write, cl.lease, store.ClaimKey(entry, cl.id))
			} else {
				err = store.PutLeased(write, cl.lease, store.ClaimKey(entry, cl.id), record)
			}
			if cancel(); err != nil {
				c.log.Debug("claim is written when the store answers again", "deployment", entry, "error", err)
			}
		}
		var tick <-chan time.Time
		if !empty {
			tick = time.After(expireEvery)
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

// Hold keeps a cache entry from being evicted during a request of a run, and has it loaded if it
// was evicted. The run keeps the entry after release, until EndRun or a timeout. A run that has
// not begun first waits while another deployment waits for the entry's memory, so that clients
// take turns. The client is that of OnBehalf. For other deployments Hold does nothing.
func (c *Coordinator) Hold(ctx context.Context, deployment, run string, begun bool) (release func(), err error) {
	st, newer, err := c.State(ctx)
	if err != nil {
		return nil, err
	}
	spec := st.Specs[deployment].Value
	if spec == nil { // it may have been written a moment ago
		e, _ := store.Get(ctx, c.cfg.Store, store.SpecKey(deployment)) // the request itself reports an unknown name
		spec = e.Value
	}
	if spec.GetClient() == "" {
		return func() {}, nil
	}
	client, _ := Client(ctx)
	key := holds.Key{Entry: entryName(spec), Client: client, Run: run}
	release = func() { c.claims.update(func(t *holds.Table) { t.Finish(key, time.Now()) }) }
	for counted := false; ; counted = true {
		ahead, first := waiterFor(st, key.Entry), false
		c.claims.update(func(t *holds.Table) {
			if !counted {
				t.Begin(key)
			}
			if begun || ahead == "" || t.Admitted(key) {
				ahead, first = "", t.Admit(key)
			}
		})
		if first {
			c.awaitClaim(ctx, key.Entry)
		}
		if ahead == "" {
			return release, nil
		}
		select {
		case <-newer:
			st, newer, err = c.State(ctx)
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
func (c *Coordinator) EndRun(client, run string) {
	c.claims.update(func(t *holds.Table) { t.End(holds.Key{Client: client, Run: run}) })
}

// reserve has a cache entry loaded, and keeps it for the client's next run. It does not wait
// for the client's turn. It reports whether the entry may have been evicted until now.
func (c *Coordinator) reserve(ctx context.Context, st *store.State, spec *pb.DeploymentSpec) (first bool) {
	if spec.GetClient() == "" {
		return false
	}
	client, _ := Client(ctx)
	key := holds.Key{Entry: entryName(spec), Client: client}
	contended := waiterFor(st, key.Entry) != ""
	c.claims.update(func(t *holds.Table) {
		if claims, _ := t.OfClient(key.Entry, client); contended && claims {
			return // a renewal would let polling starve the other deployment
		}
		if t.Begin(key); !contended {
			first = t.Admit(key)
		}
		t.Finish(key, time.Now())
	})
	if first {
		c.awaitClaim(ctx, key.Entry)
	}
	return first
}

// awaitClaim returns when the newest state has this coordinator's claim on an entry. That state
// shows every eviction that preceded the claim, and no eviction can follow it.
func (c *Coordinator) awaitClaim(ctx context.Context, entry string) {
	ctx, cancel := context.WithTimeout(ctx, claimTimeout)
	defer cancel()
	for {
		st, newer, err := c.State(ctx)
		if err != nil || c.claims.isStored(st, entry) {
			return
		}
		select {
		case <-newer:
		case <-ctx.Done():
			return
		}
	}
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
