// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelcache

import (
	"context"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/holds"
	"github.com/distorch/distorch/internal/base/devicename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// FreeDevices is Free for the idle entries that use one of the devices. It first ends the client's reservations of
// these entries. Entries that runs use are left alone, and are not in the result.
func (cl *Cache) FreeDevices(ctx context.Context, client string, devices []string, unload bool) (FreeResult, error) {
	st, err := cl.Store.ReadState(ctx)
	if err != nil {
		return FreeResult{}, err
	}
	var idle []string
	for _, entry := range cl.entries(st) {
		isOnDevices := func(name string) bool { return usesDevices(st.Plans[name].Value, devices, unload) }
		if !slices.ContainsFunc(namesOf(st, entry), isOnDevices) {
			continue
		}
		cl.update(func(t *holds.Table) { t.End(holds.Key{Entry: entry, Client: client}) })
		if !cl.isInUse(st, entry) {
			idle = append(idle, entry)
		}
	}
	return cl.freeEntries(ctx, st, idle, unload)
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

// usesDevices reports whether a plan holds memory of one of the devices. With includeRAM, the stages that were
// evicted from them to RAM count too.
func usesDevices(p *pb.Plan, devices devicename.List, includeRAM bool) bool {
	stages := slices.Concat(p.GetStages(), p.GetEviction().GetReplicas())
	for _, s := range p.GetEviction().GetInRam().GetStages() {
		if includeRAM || s.GetRetainedBytes() > 0 {
			stages = append(stages, s)
		}
	}
	return slices.ContainsFunc(store.Seats(&pb.Plan{Stages: stages}), func(s store.Seat) bool {
		isListed := func(device string) bool { return devices.Covers(s.GetNode(), s.GetNodeName(), device) }
		isRank := func(r *pb.Rank) bool { return isListed(r.GetDevice()) }
		isDonor := func(t *pb.BlockTier) bool { return t.GetKind() == pb.BlockTier_DONOR && isListed(t.GetDevice()) }
		return isListed(s.GetDevice()) || slices.ContainsFunc(s.GetRanks(), isRank) ||
			slices.ContainsFunc(s.GetTiers(), isDonor)
	})
}
