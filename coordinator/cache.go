// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/holds"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/coordinator/view"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// maxUnloaded bounds the unloaded cache entries that stay stored.
	maxUnloaded = 100
	// freeTimeout bounds how long Free waits for agents to release memory.
	freeTimeout = 30 * time.Second
)

// entryName returns the name of a deployment's cache entry. A pair has that of its first model.
func entryName(spec *pb.DeploymentSpec) string { return cmp.Or(spec.GetFirst(), spec.GetName()) }

// namesOf returns the deployments of an entry: one, both of a pair, or none if it is gone.
func namesOf(st *store.State, entry string) []string {
	return slices.DeleteFunc([]string{entry, st.Specs[entry].Value.GetSecond()}, func(name string) bool { return st.Specs[name].Value == nil })
}

// cacheEntries returns the names of all cache entries, sorted.
func (c *Coordinator) cacheEntries(st *store.State) []string {
	return slices.DeleteFunc(slices.Sorted(maps.Keys(st.Specs)), func(name string) bool {
		spec := st.Specs[name].Value
		return spec.GetFirst() != "" || !c.isCached(spec)
	})
}

// isCached reports whether a deployment belongs to the model cache. Nothing does while another
// coordinator is too old to claim the entries that its clients use.
func (c *Coordinator) isCached(spec *pb.DeploymentSpec) bool {
	isOld := func(r *pb.CoordinatorRecord) bool { return !r.GetModelCache() && r.GetId() != c.claims.id }
	return spec.GetClient() != "" && (c.cfg.Coordinators == nil || !slices.ContainsFunc(c.cfg.Coordinators(), isOld))
}

// cacheUse returns how clients use a deployment, or nil if it is not a cache entry.
func (c *Coordinator) cacheUse(st *store.State, spec *pb.DeploymentSpec) *reconcile.CacheUse {
	if !c.isCached(spec) {
		return nil
	}
	entry := entryName(spec)
	use := &reconcile.CacheUse{LastUsed: c.lastUsed(st, entry)}
	use.Clients, use.ClaimedAt = c.claims.of(st, entry)
	if r := st.Frees[entry].Value; r != nil && r.GetDeploymentId() == st.Specs[entry].Value.GetId() {
		use.Free, use.Unload = true, r.GetUnload()
	}
	return use
}

// lastUsed returns the revision of an entry's last use. For a use before this coordinator
// started, the last change of the entry's plan stands in.
func (c *Coordinator) lastUsed(st *store.State, entry string) int64 {
	c.claims.mu.Lock()
	defer c.claims.mu.Unlock()
	if revision := c.claims.lastUsed[entry]; revision != 0 {
		return revision
	}
	if p := st.Plans[entry]; len(p.Value.GetStages()) > 0 {
		return p.Revision
	}
	return st.Specs[entry].Revision
}

// locationOf returns the fastest memory in which a model of the entry is.
func locationOf(st *store.State, entry string) string {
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

// describeCache adds to a status where a cache entry is, and why a deployment is evicted or waits.
func (c *Coordinator) describeCache(st *store.State, d *pb.DeploymentStatus) {
	eviction := d.Plan.GetEviction()
	if eviction.GetWaiting() {
		d.Message = "it waits for its turn: " + eviction.GetReason()
	} else if eviction != nil {
		d.Message = "the leader has not placed it yet"
	}
	if !c.isCached(d.Spec) {
		return
	}
	_, since := c.claims.of(st, entryName(d.Spec))
	d.Cache = &pb.CacheStatus{Location: locationOf(st, entryName(d.Spec)), Waiting: eviction.GetWaiting(), InUse: since != 0}
	switch {
	case view.CacheState(d) != view.Evicted:
	case d.Cache.Location == view.InRAM:
		d.Message = "in RAM until its next use: " + eviction.GetReason()
	default:
		d.Message = "unloaded until its next use: " + cmp.Or(eviction.GetReason(), "no client asks for it")
	}
}

// describeQueue shows a loaded entry as waiting to a client whose next run has to let another
// deployment go first.
func (c *Coordinator) describeQueue(ctx context.Context, st *store.State, d *pb.DeploymentStatus) {
	ahead := waiterFor(st, entryName(d.Spec))
	if d.Cache == nil || ahead == "" {
		return
	}
	client, _ := Client(ctx)
	c.claims.mu.Lock()
	defer c.claims.mu.Unlock()
	if _, queued := c.claims.holds.OfClient(entryName(d.Spec), client); queued {
		d.Ready, d.Cache.Waiting, d.Message = false, true, "it waits for its turn: "+queuedBehind(ahead)
	}
}

// FreeRequest has the fields of ComfyUI's POST /free.
type FreeRequest struct {
	UnloadModels bool // evict cache entries from the GPUs
	FreeMemory   bool // evict them from the GPUs and from RAM
}

// FreeResult names the cache entries that Free concerned, sorted.
type FreeResult struct {
	Freed    []string
	Deferred []string // in use: they are evicted when their runs have ended
}

// Free evicts all cache entries and leaves operators' deployments alone. It returns when the
// agents have released the GPU memory of the idle entries, or after 30 s.
func (c *Coordinator) Free(ctx context.Context, req FreeRequest) (FreeResult, error) {
	if !req.UnloadModels && !req.FreeMemory {
		return FreeResult{}, nil
	}
	if client, ok := Client(ctx); ok {
		c.claims.update(func(t *holds.Table) { t.End(holds.Key{Client: client}) })
	}
	st, err := c.cfg.Store.ReadState(ctx)
	if err != nil {
		return FreeResult{}, toStatus(err)
	}
	entries := slices.DeleteFunc(c.cacheEntries(st), func(entry string) bool { return isFreed(st, entry, req.FreeMemory) })
	written := int64(0)
	for _, entry := range entries {
		r := &pb.FreeRecord{DeploymentId: st.Specs[entry].Value.GetId(), Unload: req.FreeMemory || st.Frees[entry].Value.GetUnload()}
		if written, err = store.Put(ctx, c.cfg.Store, store.FreeKey(entry), r); err != nil {
			return FreeResult{}, toStatus(fmt.Errorf("free deployment %s: %w", entry, err))
		}
	}
	timeout := time.NewTimer(freeTimeout)
	defer timeout.Stop()
	for {
		st, newer, err := c.State(ctx)
		if err != nil {
			return FreeResult{}, err
		}
		result, pending := c.freeProgress(st, entries, req.FreeMemory)
		if !pending && st.Revision >= written {
			return result, nil
		}
		select {
		case <-newer:
		case <-timeout.C:
			return result, nil
		case <-ctx.Done():
			return FreeResult{}, toStatus(context.Cause(ctx))
		}
	}
}

// isFreed reports whether an entry is off the GPUs and, with unload, out of RAM.
func isFreed(st *store.State, entry string, unload bool) bool {
	location := locationOf(st, entry)
	return location == view.Unloaded || location == view.InRAM && !unload
}

// freeProgress sorts entries into freed and deferred ones. pending reports that an idle entry
// still holds memory. It is listed as deferred until then.
func (c *Coordinator) freeProgress(st *store.State, entries []string, unload bool) (result FreeResult, pending bool) {
	c.claims.mu.Lock()
	held := c.claims.holds.Claims()
	c.claims.mu.Unlock()
	for _, entry := range entries {
		reported, used := false, held[entry] != nil
		for of := range st.Observed {
			reported = reported || slices.Contains(namesOf(st, entry), of.Of)
		}
		for of := range st.Claims { // the own record lags behind the holds
			used = used || of.Of == entry && of.Node != c.claims.id
		}
		if isFreed(st, entry, unload) && !reported {
			result.Freed = append(result.Freed, entry)
			continue
		}
		result.Deferred = append(result.Deferred, entry)
		pending = pending || !used && st.Frees[entry].Value != nil || isFreed(st, entry, unload)
	}
	return result, pending
}

// tidyCache deletes the free requests that are fulfilled, and the least recently used unloaded
// entries beyond maxUnloaded.
func (c *Coordinator) tidyCache(ctx context.Context, l *store.Leadership, st *store.State) error {
	var errs []error
	for entry, e := range st.Frees {
		if e.Value.GetDeploymentId() != st.Specs[entry].Value.GetId() || isFreed(st, entry, e.Value.GetUnload()) {
			errs = append(errs, store.FencedDelete(ctx, l, store.FreeKey(entry), store.Unchanged(store.FreeKey(entry), e.Revision)))
		}
	}
	unloaded := slices.DeleteFunc(c.cacheEntries(st), func(entry string) bool {
		_, since := c.claims.of(st, entry)
		return since != 0 || locationOf(st, entry) != view.Unloaded
	})
	slices.SortStableFunc(unloaded, func(a, b string) int { return cmp.Compare(c.lastUsed(st, a), c.lastUsed(st, b)) })
	for _, entry := range unloaded[:max(0, len(unloaded)-maxUnloaded)] {
		var writes []store.Write[*pb.DeploymentSpec]
		for _, name := range namesOf(st, entry) {
			writes = append(writes, store.Write[*pb.DeploymentSpec]{Key: store.SpecKey(name), Revision: st.Specs[name].Revision})
		}
		_, err := store.UpdateAll(ctx, c.cfg.Store, writes...)
		if errs = append(errs, err); err == nil {
			c.log.Info("least recently used cache entry removed", "deployment", entry, "limit", maxUnloaded)
		}
	}
	return errors.Join(errs...)
}

func evictionToProto(e *reconcile.Eviction) *pb.Eviction {
	if e == nil {
		return nil
	}
	out := &pb.Eviction{Reason: e.Reason, Waiting: e.Waiting, BlockedBy: e.BlockedBy}
	if e.InRAM != nil {
		out.InRam = planToProto(e.InRAM)
	}
	return out
}

func evictionFromProto(name string, e *pb.Eviction) *reconcile.Eviction {
	if e == nil {
		return nil
	}
	out := &reconcile.Eviction{Reason: e.GetReason(), Waiting: e.GetWaiting(), BlockedBy: e.GetBlockedBy()}
	if e.GetInRam() != nil {
		p := planFromProto(name, e.GetInRam())
		out.InRAM = &p
	}
	return out
}
