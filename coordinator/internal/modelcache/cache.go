// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// MaxUnloaded bounds the unloaded cache entries that stay stored.
	MaxUnloaded = 100
	// StreamClient is the client of a stream's private entries, which are unloaded and removed as soon as
	// they are idle. It is not a valid name of a real client.
	StreamClient = "(stream)"
	// freeTimeout bounds how long Free waits for agents to release memory.
	freeTimeout = 30 * time.Second
)

// EntryName returns the name of a deployment's cache entry. A pair has that of its first model.
func EntryName(spec *pb.DeploymentSpec) string { return cmp.Or(spec.GetFirst(), spec.GetName()) }

// namesOf returns the deployments of an entry: one, both of a pair, or none if it is gone.
func namesOf(st *store.State, entry string) []string {
	return slices.DeleteFunc([]string{entry, st.Specs[entry].Value.GetSecond()}, func(name string) bool { return st.Specs[name].Value == nil })
}

// entries returns the names of all cache entries, sorted.
func (cl *Cache) entries(st *store.State) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(st.Specs)), func(name string) bool {
		spec := st.Specs[name].Value
		return spec.GetFirst() != "" || !isCached(spec)
	})
}

// isCached reports whether a deployment belongs to the model cache.
func isCached(spec *pb.DeploymentSpec) bool { return spec.GetClient() != "" }

// Use returns how clients use a deployment, or nil if it is not a cache entry.
func (cl *Cache) Use(st *store.State, spec *pb.DeploymentSpec) *reconcile.CacheUse {
	if !isCached(spec) {
		return nil
	}
	entry := EntryName(spec)
	use := &reconcile.CacheUse{LastUsed: cl.lastUsed(st, entry), Owner: spec.GetClient()}
	use.Clients, use.ClaimedAt = cl.claimants(st, entry)
	use.IsRecent = use.ClaimedAt != 0 || time.Now().Before(cl.recentUntil(entry))
	if use.ClaimedAt != 0 {
		use.Demand = claimedDemand(st, entry)
	}
	if at, ok := cl.expiryOf(st, entry); ok && use.ClaimedAt == 0 && !time.Now().Before(at) {
		use.Free, use.IsExpired = true, true
	}
	if r := pendingRequest(st, entry); len(r.GetDevices()) > 0 {
		use.UnloadFrom = r.GetDevices()
	} else if r != nil {
		use.Free, use.Unload = true, r.GetUnload()
	}
	if spec.GetClient() == StreamClient {
		use.Free, use.Unload = true, true
	}
	return use
}

// lastUsed returns the revision of an entry's last use. For a use before this coordinator
// started, the last change of the entry's plan stands in.
func (cl *Cache) lastUsed(st *store.State, entry string) int64 {
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if revision := cl.usedAt[entry]; revision != 0 {
		return revision
	}
	if p := st.Plans[entry]; len(p.Value.GetStages()) > 0 {
		return p.Revision
	}
	return st.Specs[entry].Revision
}

// LocationOf returns the fastest memory in which a model of the entry is.
func LocationOf(st *store.State, entry string) string {
	location := view.Unloaded
	for _, name := range namesOf(st, entry) {
		switch p := st.Plans[name].Value; {
		case len(p.GetStages()) > 0:
			return view.OnGPU
		case p.GetEviction().GetInRam() != nil:
			location = view.InRAM
		}
	}
	return location
}

// retainedBytes returns the weights that an evicted plan keeps on its GPUs.
func retainedBytes(p *pb.Plan) (n tensor.Bytes) {
	for _, s := range p.GetEviction().GetInRam().GetStages() {
		n += tensor.Bytes(s.GetRetainedBytes())
	}
	return n
}

// Describe adds to a status where a cache entry is, and why a deployment is evicted or waits.
func (cl *Cache) Describe(st *store.State, d *pb.DeploymentStatus) {
	eviction := d.Plan.GetEviction()
	if eviction.GetWaiting() {
		d.Message = "it waits for its turn: " + eviction.GetReason()
	} else if eviction != nil {
		d.Message = "the leader has not placed it yet"
	}
	if !isCached(d.Spec) {
		return
	}
	_, since := cl.claimants(st, EntryName(d.Spec))
	d.Cache = &pb.CacheStatus{Location: LocationOf(st, EntryName(d.Spec)), Waiting: eviction.GetWaiting(), InUse: since != 0}
	switch {
	case view.CacheState(d) != view.Evicted:
	case d.Cache.Location == view.InRAM:
		d.Message = "in RAM until its next use: " + eviction.GetReason()
		if n := retainedBytes(d.Plan); n > 0 {
			d.Message += fmt.Sprintf("; %v of its weights stay on the GPU", n)
		}
		for _, s := range eviction.GetReplicas() {
			d.Message += "; its replica on " + s.GetNodeName() + " stays loaded"
		}
	default:
		d.Message = "unloaded until its next use: " + cmp.Or(eviction.GetReason(), "no client asks for it")
	}
}

// DescribeQueue shows a loaded entry as waiting to a client whose next run has to let another
// deployment go first.
func (cl *Cache) DescribeQueue(st *store.State, d *pb.DeploymentStatus, client string) {
	ahead := waiterFor(st, EntryName(d.Spec))
	if d.Cache == nil || ahead == "" {
		return
	}
	cl.mu.Lock()
	defer cl.mu.Unlock()
	if _, queued := cl.holds.OfClient(EntryName(d.Spec), client); queued {
		d.Ready, d.Cache.Waiting, d.Message = false, true, "it waits for its turn: "+queuedBehind(ahead)
	}
}

// isFreed reports whether an entry is off the GPUs and, with unload, out of RAM.
func isFreed(st *store.State, entry string, unload bool) bool {
	location := LocationOf(st, entry)
	isOnGPU := func(name string) bool {
		p := st.Plans[name].Value
		return retainedBytes(p) > 0 || len(p.GetEviction().GetReplicas()) > 0
	}
	return location == view.Unloaded || location == view.InRAM && !unload && !slices.ContainsFunc(namesOf(st, entry), isOnGPU)
}

// pendingRequest returns the stored request to free an entry, or nil.
func pendingRequest(st *store.State, entry string) *pb.FreeRecord {
	if r := st.Frees[entry].Value; r.GetDeploymentId() == st.Specs[entry].Value.GetId() {
		return r
	}
	return nil
}

// isFulfilled reports whether the plans of an entry hold none of the memory that a request names.
func isFulfilled(st *store.State, entry string, r *pb.FreeRecord) bool {
	if len(r.GetDevices()) > 0 {
		return !holdsMemoryOf(st, entry, r.GetDevices(), true)
	}
	return isFreed(st, entry, r.GetUnload())
}

// freeProgress sorts entries into freed and deferred ones. pending reports that an idle entry
// still holds memory. It is listed as deferred until then.
func (cl *Cache) freeProgress(st *store.State, requests map[string]*pb.FreeRecord) (result FreeResult, pending bool) {
	for _, entry := range slices.Sorted(maps.Keys(requests)) {
		isDone := isFulfilled(st, entry, requests[entry])
		if isDone && !hasUnplannedStage(st, entry) {
			result.Freed = append(result.Freed, entry)
			continue
		}
		result.Deferred = append(result.Deferred, entry)
		pending = pending || !cl.isInUse(st, entry) && st.Frees[entry].Value != nil || isDone
	}
	return result, pending
}

// Prune deletes the free requests that are fulfilled, the unloaded entries of streams, and the least
// recently used unloaded entries beyond MaxUnloaded.
func (cl *Cache) Prune(ctx context.Context, l *store.Leadership, st *store.State) error {
	var errs []error
	for entry, e := range st.Frees {
		if e.Value.GetDeploymentId() != st.Specs[entry].Value.GetId() || isFulfilled(st, entry, e.Value) {
			errs = append(errs, store.FencedDelete(ctx, l, store.FreeKey(entry), store.Unchanged(store.FreeKey(entry), e.Revision)))
		}
	}
	unloaded := slices.DeleteFunc(cl.entries(st), func(entry string) bool {
		_, since := cl.claimants(st, entry)
		return since != 0 || LocationOf(st, entry) != view.Unloaded
	})
	slices.SortStableFunc(unloaded, func(a, b string) int { return cmp.Compare(cl.lastUsed(st, a), cl.lastUsed(st, b)) })
	for i, entry := range unloaded {
		// A stream's entry without a plan is about to be claimed.
		if e := st.Specs[entry]; e.Value.GetClient() == StreamClient && st.Plans[entry].Value != nil {
			errs = append(errs, store.FencedDelete(ctx, l, store.SpecKey(entry), store.Unchanged(store.SpecKey(entry), e.Revision)))
			continue
		}
		if i >= len(unloaded)-MaxUnloaded {
			continue
		}
		var writes []store.Write[*pb.DeploymentSpec]
		for _, name := range namesOf(st, entry) {
			writes = append(writes, store.Write[*pb.DeploymentSpec]{Key: store.SpecKey(name), Revision: st.Specs[name].Revision})
		}
		_, err := store.UpdateAll(ctx, cl.Store, writes...)
		if errs = append(errs, err); err == nil {
			cl.Log.Info("least recently used cache entry removed", "deployment", entry, "limit", MaxUnloaded)
		}
	}
	return errors.Join(errs...)
}

// FreeResult names the entries that Free concerned, sorted.
type FreeResult struct {
	Freed    []string
	Deferred []string // in use, and evicted when their runs have ended
}

// Free evicts all entries from the GPUs and, with unload, from RAM. It returns when the agents have
// released the memory of the idle entries, or after freeTimeout.
func (cl *Cache) Free(ctx context.Context, unload bool) (FreeResult, error) {
	st, err := cl.Store.ReadState(ctx)
	if err != nil {
		return FreeResult{}, err
	}
	requests := map[string]*pb.FreeRecord{}
	for _, entry := range cl.entries(st) {
		requests[entry] = &pb.FreeRecord{Unload: unload}
	}
	return cl.freeEntries(ctx, st, requests)
}

// freeEntries is Free with a request for each of some entries of a state.
func (cl *Cache) freeEntries(ctx context.Context, st *store.State, requests map[string]*pb.FreeRecord) (_ FreeResult, err error) {
	maps.DeleteFunc(requests, func(entry string, r *pb.FreeRecord) bool { return isFulfilled(st, entry, r) })
	written := int64(0)
	for _, entry := range slices.Sorted(maps.Keys(requests)) {
		r := mergeRequests(requests[entry], pendingRequest(st, entry))
		r.DeploymentId = st.Specs[entry].Value.GetId()
		if written, err = store.Put(ctx, cl.Store, store.FreeKey(entry), r); err != nil {
			return FreeResult{}, fmt.Errorf("free deployment %s: %w", entry, err)
		}
	}
	timeout := time.NewTimer(freeTimeout)
	defer timeout.Stop()
	for {
		st, newer, err := cl.State.Wait(ctx)
		if err != nil {
			return FreeResult{}, err
		}
		result, pending := cl.freeProgress(st, requests)
		if !pending && st.Revision >= written {
			return result, nil
		}
		select {
		case <-newer:
		case <-timeout.C:
			return result, nil
		case <-ctx.Done():
			return FreeResult{}, context.Cause(ctx)
		}
	}
}
