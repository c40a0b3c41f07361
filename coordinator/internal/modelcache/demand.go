// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"maps"
	"math/bits"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/holds"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// demandLifetime is how long a demand counts unless its client repeats it.
const demandLifetime = 10 * time.Second

// demandKey separates the demands that must not replace each other. One ComfyUI may have a queue of
// prompts and the conditions of one image at the same time.
type demandKey struct {
	entry, client string
	anyClass      bool
}

type timedDemand struct {
	demand *pb.Demand
	until  time.Time
}

// SetDemand records a client's independent work for a deployment. It becomes part of the claim on
// the cache entry, so it counts only while a run holds the entry. Other deployments ignore it.
func (cl *Cache) SetDemand(spec *pb.DeploymentSpec, client string, d *pb.Demand, now time.Time) {
	if spec.GetClient() == "" {
		return
	}
	rounded := &pb.Demand{Ready: d.GetReady(), Expected: roundDown(d.GetExpected()), AnyClass: d.GetAnyClass()}
	cl.update(func(*holds.Table) {
		cl.demands[demandKey{EntryName(spec), client, d.GetAnyClass()}] = timedDemand{rounded, now.Add(demandLifetime)}
	})
}

// sharingTime is how long a client counts as a user of an entry after its latest request for it.
const sharingTime = 10 * time.Minute

type userKey struct{ entry, client string }

// RecordUse records that a client requests a deployment, and reports whether another client uses it too.
// The clients of other coordinators count only while they claim it.
func (cl *Cache) RecordUse(st *store.State, spec *pb.DeploymentSpec, client string, now time.Time) (isShared bool) {
	entry := EntryName(spec)
	clients, _ := cl.claimants(st, entry)
	cl.mu.Lock()
	defer cl.mu.Unlock()
	maps.DeleteFunc(cl.users, func(_ userKey, at time.Time) bool { return now.Sub(at) > sharingTime })
	cl.users[userKey{entry, client}] = now
	for user := range cl.users {
		if user.entry == entry {
			clients = append(clients, user.client)
		}
	}
	return slices.ContainsFunc(clients, func(other string) bool { return other != client })
}

// roundDown keeps the three highest bits of a count, so that a countdown rarely rewrites the claim.
func roundDown(n uint32) uint32 {
	shift := max(0, bits.Len32(n)-3)
	return n >> shift << shift
}

// largestDemands expires demands and returns the largest one of each entry. It needs cl.mu.
//
// A client repeats the demand of one image only with a step, which may take minutes. So that demand lasts while the
// client holds the entry, and a replica starts to load as soon as its node has the file.
func (cl *Cache) largestDemands(now time.Time) map[string]*pb.Demand {
	maps.DeleteFunc(cl.demands, func(key demandKey, d timedDemand) bool {
		isHeld, _ := cl.holds.OfClient(key.entry, key.client)
		return now.After(d.until) && (key.anyClass || !isHeld)
	})
	out := map[string]*pb.Demand{}
	for key, d := range cl.demands {
		out[key.entry] = largerDemand(out[key.entry], d.demand)
	}
	return out
}

// LargestDemand returns the larger of a run's own demand and those recorded for its deployment.
func (cl *Cache) LargestDemand(spec *pb.DeploymentSpec, own *pb.Demand, now time.Time) reconcile.Demand {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return demandFromProto(largerDemand(own, cl.largestDemands(now)[EntryName(spec)]))
}

func demandFromProto(d *pb.Demand) reconcile.Demand {
	return reconcile.Demand{Ready: int(d.GetReady()), Expected: int(d.GetExpected()), AnyClass: d.GetAnyClass()}
}

// largerDemand returns the demand with more independent work. Either may be nil.
func largerDemand(a, b *pb.Demand) *pb.Demand {
	size := func(d *pb.Demand) (n uint64) {
		if d.GetReady() < 2 {
			return 0
		}
		if n = uint64(d.GetExpected())<<32 | uint64(d.GetReady())<<1; d.GetAnyClass() {
			n++
		}
		return n
	}
	if size(b) > size(a) {
		return b
	}
	return a
}

// HasDemand reports whether a client has independent work for a deployment. Between two runs of a queue, no claim
// carries the demand, so only the coordinator of that client knows it.
func (cl *Cache) HasDemand(st *store.State, spec *pb.DeploymentSpec, now time.Time) bool {
	return claimedDemand(st, EntryName(spec)).Ready > 1 || cl.LargestDemand(spec, nil, now).Ready > 1
}

// claimedDemand returns the largest demand that any coordinator has stored for an entry.
func claimedDemand(st *store.State, entry string) reconcile.Demand {
	var d *pb.Demand
	for of, e := range st.Claims {
		if of.Of == entry {
			d = largerDemand(d, e.Value.GetDemand())
		}
	}
	return demandFromProto(d)
}
