// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machines

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Input is everything that the objects are made of. Only State is required.
type Input struct {
	State        *store.State
	Deployments  []*pb.DeploymentStatus // sorted by name
	Samples      map[string]Sample      // by node id
	Coordinators *pb.ListCoordinatorsResponse
	Findings     []Finding
	Now          time.Time
}

// Sample is the latest usage of a node.
type Sample struct {
	Usage        *pb.NodeUsage      // nil: the agent is too old to report it, or does not answer
	Utilisation  map[string]float64 // by device
	Unresponsive bool
	// IsReleasing is true if Usage may count the memory of a plan that is gone. The used memory is
	// then unknown, because it would be attributed to the remaining owners.
	IsReleasing bool
}

// device returns a device's usage, or nil if it is unknown.
func (s Sample) device(name string) *pb.DeviceUsage {
	for _, d := range s.Usage.GetDevices() {
		if d.GetName() == name {
			return d
		}
	}
	return nil
}

// View holds the objects.
type View struct {
	Cluster  Cluster
	Machines []Machine // sorted by name
	Links    []Link
}

// Build returns the objects for an input.
func Build(in Input) View {
	v := View{Machines: buildMachines(in)}
	v.Cluster = Cluster{Headline: headline(v.Machines, in.Deployments), Troubles: troubles(in, v.Machines), Coordinators: []Coordinator{}}
	for _, c := range in.Coordinators.GetCoordinators() {
		v.Cluster.Coordinators = append(v.Cluster.Coordinators, Coordinator{c.GetRecord().GetName(), c.GetRecord().GetVersion(), c.GetLeads(), c.GetAnswers()})
	}
	v.Cluster.Machines, v.Cluster.Registered = len(v.Machines), len(in.State.Nodes)
	v.Cluster.AllLinks = len(in.State.Nodes) <= maxMatrix
	links := buildLinks(in, v.Cluster.AllLinks)
	v.Links = links[:min(len(links), maxLinks)]
	v.Cluster.LinkSummary, v.Cluster.OmittedLinks = summariseLinks(links), len(links)-len(v.Links)
	return v
}

func buildMachines(in Input) []Machine {
	st, all := in.State, []Machine{}
	files := map[string]int{}
	for of := range st.Holders {
		if !modelfiles.HasNoGraph(st.Models[of.Of].Value) {
			files[of.Node]++
		}
	}
	tenants := tenantsByNode(in)
	for id, e := range st.Nodes {
		m := newMachine(in, e.Value, tenants[id])
		m.ModelFiles = files[id]
		all = append(all, m)
	}
	for _, n := range clusterstate.Absent(st) {
		m := emptyMachine(n.GetName(), n.GetId(), n.GetAddress())
		if m.State = Missing; n.GetMeasuring() {
			m.State = Measuring
		}
		if n.GetSinceUnix() != 0 {
			m.Since = time.Unix(n.GetSinceUnix(), 0).UTC()
		}
		all = append(all, m)
	}
	slices.SortFunc(all, func(a, b Machine) int { return cmp.Compare(a.Name, b.Name) })
	return all
}

func emptyMachine(name, id, address string) Machine {
	return Machine{Name: name, ID: id, Address: address, Devices: []Device{}, UnusedGPUs: []UnusedGPU{}, Deployments: []string{}, Quarantines: []string{}}
}

func describeDirectJobs(jobs *pb.DirectJobs) string {
	switch {
	case !jobs.GetHasCommand():
		return "no_comfyui"
	case len(jobs.GetClients()) == 0:
		return "not_allowed"
	}
	return "accepted"
}

func newMachine(in Input, r *pb.NodeRecord, tenants []tenant) Machine {
	id, sample := r.GetId(), in.Samples[r.GetId()]
	m := emptyMachine(r.GetName(), id, r.GetAddress())
	m.State, m.Hardware = stateOf(in, r), hardware(r.GetDevices())
	m.Version, m.Platform, m.Engine, m.Labels = r.GetVersion(), r.GetPlatform(), r.GetEngine(), r.GetLabels()
	m.DirectJobs = describeDirectJobs(r.GetDirectJobs())
	m.addProblems(in, r)
	m.NIC, m.RAM = networkRate(in.State, id), ramMemory(r, tenants, sample)
	for _, d := range r.GetDevices() {
		m.Devices = append(m.Devices, newDevice(d, tenants, sample))
		if isCPU(d) {
			m.RAM.Allocatable = d.GetMemoryAllocatableBytes()
		}
	}
	for _, d := range r.GetLost() {
		m.UnusedGPUs = append(m.UnusedGPUs, UnusedGPU{d.GetName(), d.GetReason()})
	}
	for _, d := range r.GetSeenDevices() {
		if d.GetUsedAs() == "" {
			m.UnusedGPUs = append(m.UnusedGPUs, UnusedGPU{d.GetModel(), d.GetReason()})
		}
	}
	for _, t := range tenants {
		if !t.evicted {
			m.Deployments = append(m.Deployments, t.name)
		}
	}
	for _, d := range in.Deployments {
		for _, q := range d.GetQuarantines() {
			if q.GetNode() == id && !slices.Contains(m.Quarantines, q.GetReason()) {
				m.Quarantines = append(m.Quarantines, q.GetReason())
			}
		}
	}
	return m
}

func stateOf(in Input, r *pb.NodeRecord) string {
	id := r.GetId()
	switch q := quarantine.OfNode(in.State, id, r.GetIncarnation()); {
	case in.Samples[id].Unresponsive, q != nil && !quarantine.IsStall(q):
		return Unresponsive
	case clusterstate.IsDraining(in.State, id):
		return Draining
	case in.State.Cordons[id].Value != nil:
		return Cordoned
	}
	return Ready
}

func newDevice(d *pb.Device, tenants []tenant, sample Sample) Device {
	v := Device{Name: d.GetName(), Model: modelName(d), Kind: cmp.Or(d.GetKind(), "cpu"), Simulated: d.GetSimulated(), InRAM: isInRAM(d), Deployments: []string{}}
	if !v.InRAM {
		v.Memory = gpuMemory(d, tenants, sample)
		v.Memory.Allocatable = d.GetMemoryAllocatableBytes()
	}
	for _, r := range d.GetRates() {
		v.FLOPS = max(v.FLOPS, r.GetLinearFlopsPerSecond())
	}
	if u, ok := sample.Utilisation[v.Name]; ok {
		v.Utilisation = &u
	}
	if child := sample.device(v.Name).GetChild(); child != nil {
		v.Child = &Child{child.GetClient(), child.GetWorking()}
	}
	for _, t := range tenants {
		if t.computes[v.Name] {
			v.Deployments = append(v.Deployments, t.name)
		}
	}
	return v
}

func isCPU(d *pb.Device) bool { return d.GetKind() == "" || d.GetKind() == "cpu" }

func isInRAM(d *pb.Device) bool { return isCPU(d) || d.GetUnified() }

// modelName returns a device's model without the brand that every GeForce has.
func modelName(d *pb.Device) string {
	if d.GetSimulated() {
		return "Simulated GPU"
	}
	name := strings.TrimPrefix(strings.TrimPrefix(d.GetModel(), "NVIDIA "), "GeForce ")
	return cmp.Or(name, d.GetName())
}

// hardware returns the label by which machines are grouped: "2 × RTX 4090 + RTX 3060".
func hardware(devices []*pb.Device) string {
	count := map[string]int{}
	for _, d := range devices {
		if !isCPU(d) {
			count[modelName(d)]++
		}
	}
	var parts []string
	for _, name := range slices.Sorted(maps.Keys(count)) {
		if n := count[name]; n > 1 {
			name = fmt.Sprintf("%d × %s", n, name)
		}
		parts = append(parts, name)
	}
	return cmp.Or(strings.Join(parts, " + "), "CPU only")
}
