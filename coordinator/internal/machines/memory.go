// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machines

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// tenant is the memory that a deployment's plans reserve on one node.
type tenant struct {
	name, id string
	evicted  bool              // only its weights are kept, in RAM or on the GPU
	computes map[string]bool   // by device
	devices  map[string]uint64 // bytes by device
	idle     map[string]uint64 // bytes by device, while the other model of its pair has the device
	ram      uint64            // without donated
	donated  uint64            // RAM for its stages on other nodes
}

func (t tenant) ownerKind() string {
	if t.evicted {
		return OwnerEvicted
	}
	return OwnerDeployment
}

// tenantsByNode returns the tenants of each registered node, in the order of the deployments. A plan
// that is loading beside the current one counts too.
func tenantsByNode(in Input) map[string][]tenant {
	all := map[string][]tenant{}
	for _, d := range in.Deployments {
		name := d.GetSpec().GetName()
		byNode := map[string]*tenant{}
		for _, p := range []*pb.Plan{d.GetPlan(), in.State.Nexts[name].Value} {
			if p != nil {
				addPlan(in.State, name, p, byNode)
			}
		}
		for id, t := range byNode {
			all[id] = append(all[id], *t)
		}
	}
	return all
}

// addPlan adds a plan's memory to its tenants, by the same accounting as the planner's.
func addPlan(st *store.State, name string, p *pb.Plan, byNode map[string]*tenant) {
	evicted := p.GetEviction().GetInRam()
	donated := map[string]uint64{} // has a key for each node of the plan
	on := func(id string) *tenant {
		if byNode[id] == nil {
			byNode[id] = &tenant{name: name, id: p.GetDeploymentId(), evicted: evicted != nil, computes: map[string]bool{}, devices: map[string]uint64{}, idle: map[string]uint64{}}
		}
		donated[id] += 0
		return byNode[id]
	}
	for _, s := range store.Seats(cmp.Or(evicted, p)) {
		t := on(s.GetNode())
		if evicted != nil {
			t.devices[s.GetDevice()] += s.GetRetainedBytes()
			continue
		}
		t.computes[s.GetDevice()] = true
		t.idle[s.GetDevice()] += s.GetForecast().GetIdleBytes()
		for _, r := range s.GetRanks() {
			t.computes[r.GetDevice()] = true
		}
		for _, tier := range s.GetTiers() {
			if tier.GetKind() == pb.BlockTier_REMOTE {
				on(tier.GetNode())
				donated[tier.GetNode()] += tier.GetBytes()
			}
		}
	}
	for _, s := range p.GetEviction().GetReplicas() {
		on(s.GetNode())
	}
	plan := convert.PlanFromProto(name, p)
	for id, bytes := range donated {
		t, node := byNode[id], convert.NodeFromProto(id, st.Nodes[id], nil)
		for device, n := range reconcile.Taken(id, &plan) {
			t.devices[device] += n
		}
		t.ram += subtract(node.TakenOfRAM(&plan), bytes)
		t.donated += bytes
	}
}

// hasReleased reports whether a node's tenant is gone, or has less memory in RAM or on a device.
func hasReleased(before, after []tenant) bool {
	for _, old := range before {
		i := slices.IndexFunc(after, func(t tenant) bool { return t.name == old.name && t.id == old.id })
		if i < 0 || after[i].ram < old.ram || after[i].donated < old.donated {
			return true
		}
		for device, bytes := range old.devices {
			if after[i].devices[device] < bytes {
				return true
			}
		}
	}
	return false
}

// subtract returns a-b, or 0 if b is larger.
func subtract(a, b uint64) uint64 { return a - min(a, b) }

// gpuMemory divides a GPU's memory among its owners.
func gpuMemory(d *pb.Device, tenants []tenant, sample Sample) *Memory {
	usage := sample.device(d.GetName())
	var owners []Owner
	for _, t := range tenants {
		planned := t.devices[d.GetName()]
		if planned > 0 && slices.Contains(usage.GetIdle(), t.id) {
			planned = t.idle[d.GetName()]
		}
		if planned > 0 {
			owners = append(owners, Owner{Kind: t.ownerKind(), Name: t.name, Planned: planned})
		}
	}
	own := d.GetOverheadBytes()
	if usage != nil && !sample.IsReleasing {
		own += apportion(usage.GetUsedBytes(), owners)
	}
	// The reserve is meant for other programs, so their memory counts against it.
	return divide(d.GetMemoryTotalBytes(), append(owners,
		Owner{Kind: OwnerLent, Bytes: usage.GetLentBytes()},
		Owner{Kind: OwnerOthers, Bytes: usage.GetOthersBytes(), HasChild: usage.GetChild() != nil},
		Owner{Kind: OwnerAgent, Bytes: own},
		Owner{Kind: OwnerReserve, Bytes: subtract(d.GetReserveBytes(), usage.GetOthersBytes())},
	))
}

// ramMemory divides the RAM that the agent manages among its owners.
func ramMemory(r *pb.NodeRecord, tenants []tenant, sample Sample) *Memory {
	total, own, reserve, lent := r.GetHostMemoryBytes(), uint64(0), uint64(0), uint64(0)
	if i := slices.IndexFunc(r.GetDevices(), isCPU); i >= 0 {
		cpu := r.GetDevices()[i]
		total, own, reserve = cpu.GetMemoryTotalBytes(), cpu.GetOverheadBytes(), cpu.GetReserveBytes()
	}
	for _, d := range r.GetDevices() {
		if isInRAM(d) {
			lent += sample.device(d.GetName()).GetLentBytes()
		}
	}
	var local, donated []Owner
	for _, t := range tenants {
		if t.ram > 0 {
			local = append(local, Owner{Kind: t.ownerKind(), Name: t.name, Planned: t.ram})
		}
		if t.donated > 0 {
			donated = append(donated, Owner{Kind: OwnerDonated, Name: t.name, Planned: t.donated})
		}
	}
	if usage := sample.Usage; usage != nil && !sample.IsReleasing {
		own += apportion(usage.GetDonatedBytes(), donated) + apportion(subtract(usage.GetRamUsedBytes(), usage.GetDonatedBytes()), local)
	}
	return divide(total, slices.Concat(local, donated, []Owner{{Kind: OwnerLent, Bytes: lent}, {Kind: OwnerAgent, Bytes: own}, {Kind: OwnerReserve, Bytes: reserve}}))
}

// apportion sets the owners' used memory in proportion to their plans, because an agent has one
// account per device. It returns the bytes that have no owner.
func apportion(used uint64, owners []Owner) (rest uint64) {
	planned := uint64(0)
	for _, o := range owners {
		planned += o.Planned
	}
	for i := range owners {
		share := used
		if owners[i].Planned < planned {
			share = min(used, uint64(float64(used)*float64(owners[i].Planned)/float64(planned)))
		}
		owners[i].Used = &share
		used, planned = used-share, planned-owners[i].Planned
	}
	return used
}

// divide fits owners into total. Memory in use comes first, then loans, the reserve and the unused
// parts of plans. Owners that get nothing are dropped.
func divide(total uint64, owners []Owner) *Memory {
	m := &Memory{Total: total, Free: total, Owners: slices.Clone(owners)}
	grow := func(i int, to uint64) {
		more := min(subtract(to, m.Owners[i].Bytes), m.Free)
		m.Owners[i].Bytes += more
		m.Free -= more
	}
	for i, o := range owners {
		if m.Owners[i].Bytes = 0; o.Used != nil {
			grow(i, *o.Used)
		} else if o.Kind == OwnerOthers || o.Kind == OwnerAgent {
			grow(i, o.Bytes)
		}
	}
	for i, o := range owners {
		grow(i, o.Bytes)
	}
	for i, o := range owners {
		grow(i, o.Planned)
	}
	m.Owners = slices.DeleteFunc(m.Owners, func(o Owner) bool { return o.Bytes == 0 })
	return m
}
