// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"context"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/holds"
	"github.com/distorch/distorch/internal/base/devicename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// FreeDevices is Free for the idle entries that use one of the devices. It first ends the client's reservations of
// these entries. Entries that runs use are left alone, and are not in the result.
//
// unloads reports whether the entries of an owner must also release the RAM that serves these devices. Such an entry
// keeps its weights on other devices if it can. Any other entry is evicted from all its GPUs to RAM.
func (cl *Cache) FreeDevices(
	ctx context.Context, client string, devices []string, unloads func(owner string) bool,
) (FreeResult, error) {
	st, err := cl.Store.ReadState(ctx)
	if err != nil {
		return FreeResult{}, err
	}
	requests := map[string]*pb.FreeRecord{}
	for _, entry := range cl.entries(st) {
		unload := unloads(st.Specs[entry].Value.GetClient())
		if !holdsMemoryOf(st, entry, devices, unload) {
			continue
		}
		cl.update(func(t *holds.Table) { t.End(holds.Key{Entry: entry, Client: client}) })
		if cl.isInUse(st, entry) {
			continue
		}
		requests[entry] = &pb.FreeRecord{}
		if unload {
			requests[entry] = &pb.FreeRecord{Unload: true, Devices: devices}
		}
	}
	return cl.freeEntries(ctx, st, requests)
}

// isInUse reports whether a client of any coordinator holds an entry.
func (cl *Cache) isInUse(st *store.State, entry string) bool {
	for of := range st.Claims {
		if of.Of == entry && of.Node != cl.Self { // The own record lags behind the holds.
			return true
		}
	}
	cl.mu.Lock()
	defer cl.mu.Unlock()
	return cl.holds.Claims()[entry] != nil
}

// holdsMemoryOf is reconcile.Plan.HoldsMemoryOf for all models of an entry.
func holdsMemoryOf(st *store.State, entry string, devices devicename.List, includeRAM bool) bool {
	return slices.ContainsFunc(namesOf(st, entry), func(name string) bool {
		p := convert.PlanFromProto(name, st.Plans[name].Value)
		return p.HoldsMemoryOf(devices, includeRAM)
	})
}

// hasUnplannedStage reports whether an agent still reports a stage of an entry that its plans no longer have there.
func hasUnplannedStage(st *store.State, entry string) bool {
	for of := range st.Observed {
		deployment, _, _ := strings.Cut(of.Of, "~") // A node reports a further replica as DEPLOYMENT~DEVICE.
		if !slices.Contains(namesOf(st, entry), deployment) {
			continue
		}
		if p := convert.PlanFromProto(deployment, st.Plans[deployment].Value); !p.IsReportedAs(of.Of, of.Node) {
			return true
		}
	}
	return false
}

// mergeRequests returns a request that fulfils a new one and a pending one, which may be nil.
func mergeRequests(next, pending *pb.FreeRecord) *pb.FreeRecord {
	merged := &pb.FreeRecord{Unload: next.GetUnload() || pending.GetUnload()}
	if len(next.GetDevices()) > 0 && (pending == nil || len(pending.GetDevices()) > 0) {
		merged.Devices = slices.Compact(slices.Sorted(slices.Values(slices.Concat(next.GetDevices(), pending.GetDevices()))))
	}
	return merged
}
