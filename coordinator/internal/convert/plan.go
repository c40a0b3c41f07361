// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"cmp"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/coordinator/view"
	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/lora"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// PlanToProto converts a plan for the store.
func PlanToProto(p *reconcile.Plan) *pb.Plan {
	out := &pb.Plan{
		Deployment: p.Deployment, DeploymentId: p.DeploymentID, Epoch: p.Epoch, Generation: p.Generation,
		Model: p.Model, ModelName: p.ModelName, Dtype: p.DType, Workload: workloadToProto(p.Workload),
		Numerics: p.Numerics, InputDigest: p.InputDigest, Infeasible: p.Infeasible, PlannerFailed: p.PlannerFailed, Paused: p.Paused, LacksRam: p.LacksRAM,
		Loras: lorasToProto(p.LoRAs),
		Fit:   p.Fit, Notes: p.Notes, Content: p.Content, Graph: p.Graph, Pair: p.Pair, ByTurns: p.ByTurns, Cause: plaintext.Truncate(p.Cause, clusterstate.MaxMessage, "…"),
		Objective: p.Objective, Kv: p.KV, StateBits: uint32(p.StateBits), Causal: p.Causal, Shared: p.Shared, Precision: string(p.Precision), Kernels: p.Kernels, AwaitsTrials: p.AwaitsTrials,
		Eviction: evictionToProto(p.Eviction), Resumes: p.Resumes, PrefersReplicas: p.PrefersReplicas, Recorded: recordedToProto(p),
	}
	if len(p.Stages) > 0 {
		f, c := p.Forecast, p.Certificate
		out.Forecast = &pb.Forecast{
			StepSeconds: f.Step, PairSeconds: f.Pair, ComputeSeconds: f.Compute, ExpandSeconds: f.Dequantise,
			HopSeconds: f.Hop, WaitingSeconds: f.Waiting, LoadSeconds: f.Load, SwitchSeconds: f.Switch, ForwardSeconds: f.Forward,
		}
		if s := p.Speedup; s != nil {
			out.Speedup = &pb.Speedup{NodeName: s.Node, Forward: s.Forward, Pair: s.Pair}
		}
		if a := p.ComfyUIAlone; a != nil {
			out.ComfyuiAlone = &pb.ComfyUIAlone{NodeName: a.NodeName, Device: a.Device, StepSeconds: a.StepSeconds, Kernels: a.Kernels, Advice: a.Advice}
		}
		out.ComfyuiForwardSeconds = p.ComfyUIForwards
		out.Certificate = &pb.Certificate{Optimal: c.Optimal, LowerBoundSeconds: c.LowerBound, Gap: c.Gap}
	}
	if p.Former != nil {
		if out.Former = PlanToProto(p.Former); out.Former.Recorded != nil {
			out.Former.Recorded.Blocks = nil // the spec has the table
		}
	}
	for i := range p.Stages {
		out.Stages = append(out.Stages, stageToProto(&p.Stages[i]))
	}
	out.Stages = appendReplicas(out.Stages, p.Replicas)
	if evicted := out.Eviction.GetInRam().GetStages(); len(evicted) > 0 {
		out.Eviction.Replicas = appendReplicas(evicted, p.Replicas)[len(evicted):]
	}
	for _, u := range p.Unused {
		out.Unused = append(out.Unused, &pb.UnusedNode{Node: u.Node, NodeId: u.ID, Reason: u.Reason})
	}
	for _, l := range p.IfLost {
		out.IfLost = append(out.IfLost, &pb.NodeLoss{Node: l.Node, NodeId: l.ID, Consequence: l.Consequence})
	}
	for _, b := range p.Barred {
		out.Barred = append(out.Barred, &pb.BarredNode{Node: b.Node, Name: b.Name, Failed: b.Failed, Message: b.Message, Revision: b.Revision, Device: b.Device, Donor: b.Donor, File: b.File})
	}
	return out
}

func stageToProto(s *reconcile.Stage) *pb.Stage {
	out := &pb.Stage{
		Pipeline: uint32(s.Pipeline), FirstBlock: uint32(s.First), Blocks: uint32(s.Blocks), Head: s.Head, Tail: s.Tail,
		Storage: s.Storage, Compute: s.Compute, NumericsClass: s.Class, Aside: s.Aside, RamCopy: s.RAMCopy, RetainedBytes: s.Retained, UncopiedBytes: s.Uncopied, Split: s.Split, Exchange: s.Exchange, HeadGroups: uint32(s.HeadGroups), Kv: s.KV, Sums: s.Sums, Alike: len(s.Members) > 1 && s.Split != store.SplitWeights && !placement.IsSeqParallelClass(s.Class),
	}
	for _, r := range s.Ranks {
		out.Ranks = append(out.Ranks, &pb.Rank{Device: r.Device, Share: r.Share, PeakBytes: r.PeakBytes})
	}
	store.Seated(out, assignmentToProto(&s.Seat))
	for i := range s.Members {
		m := assignmentToProto(&s.Members[i].Seat)
		m.Share, m.Heads, m.Without, m.DeviceClass = s.Members[i].Share, s.Members[i].Heads, s.Members[i].Without, s.Members[i].Class
		m.BusySeconds = s.Members[i].Busy
		out.Members = append(out.Members, m)
	}
	return out
}

// assignmentToProto converts the device assignment that stages and members have in common.
func assignmentToProto(s *reconcile.Seat) *pb.Member {
	return &pb.Member{
		Node: s.Node, NodeName: s.Name, Device: s.Device, Address: s.Address, Incarnation: s.Incarnation,
		Stored: s.Stored, Slots: uint32(s.Slots), Ring: uint32(s.Ring), Tiers: tiersToProto(s.Tiers), Forecast: forecastToProto(s.Forecast), Kernels: s.Kernels,
	}
}

func forecastToProto(f reconcile.StageForecast) *pb.StageForecast {
	return &pb.StageForecast{
		ComputeSeconds: f.Compute, ExpandSeconds: f.Expand, HopSeconds: f.Hop, LoadSeconds: f.Load, PeakBytes: f.PeakBytes,
		Correction: f.Correction, Calibration: f.Calibration,
		HostPeakBytes: f.HostPeakBytes, KeptBytes: f.KeptBytes, StreamSeconds: f.Stream, StallSeconds: f.Stall,
		IdleBytes: f.Idle, IdleHostBytes: f.HostIdle, SwitchSeconds: f.Switch, LoadBytes: f.LoadBytes, RamCopyBytes: f.RAMCopyBytes,
	}
}

// tierKinds maps the tier kinds of a stored plan to those of package placement.
func tierKinds() map[pb.BlockTier_Kind]placement.TierKind {
	return map[pb.BlockTier_Kind]placement.TierKind{
		pb.BlockTier_DEVICE: placement.TierDevice, pb.BlockTier_DONOR: placement.TierDonor, pb.BlockTier_RAM: placement.TierRAM,
		pb.BlockTier_REMOTE: placement.TierRemote, pb.BlockTier_DISK: placement.TierDisk,
	}
}

func tiersToProto(tiers []reconcile.Tier) []*pb.BlockTier {
	words := map[placement.TierKind]pb.BlockTier_Kind{}
	for k, v := range tierKinds() {
		words[v] = k
	}
	var out []*pb.BlockTier
	for _, t := range tiers {
		out = append(out, &pb.BlockTier{
			FirstBlock: uint32(t.First), Blocks: uint32(t.Blocks), Kind: words[t.Kind], Device: t.Device,
			Node: t.Node, Address: t.Address, Incarnation: t.Incarnation, Compressed: t.Compressed, NodeName: t.Name, Bytes: t.Bytes,
		})
	}
	return out
}

func tiersFromProto(tiers []*pb.BlockTier) []reconcile.Tier {
	words := tierKinds()
	var out []reconcile.Tier
	for _, t := range tiers {
		out = append(out, reconcile.Tier{
			First: int(t.GetFirstBlock()), Blocks: int(t.GetBlocks()), Kind: words[t.GetKind()], Device: t.GetDevice(),
			Node: t.GetNode(), Address: t.GetAddress(), Incarnation: t.GetIncarnation(), Compressed: t.GetCompressed(),
			Name: t.GetNodeName(), Bytes: t.GetBytes(),
		})
	}
	return out
}

// PlanFromProto converts the stored plan of a deployment.
func PlanFromProto(name string, p *pb.Plan) reconcile.Plan {
	c := p.GetCertificate()
	out := reconcile.Plan{
		Deployment: name, DeploymentID: p.GetDeploymentId(), Epoch: p.GetEpoch(), Generation: p.GetGeneration(),
		Model: p.GetModel(), ModelName: p.GetModelName(), DType: p.GetDtype(), Workload: workloadFromProto(p.GetWorkload()),
		Forecast:    view.Forecast(p.GetForecast()),
		Certificate: reconcile.Certificate{Optimal: c.GetOptimal(), LowerBound: c.GetLowerBoundSeconds(), Gap: c.GetGap()},
		Numerics:    p.GetNumerics(), InputDigest: p.GetInputDigest(), Infeasible: p.GetInfeasible(), PlannerFailed: p.GetPlannerFailed(), Paused: p.GetPaused(), LacksRAM: p.GetLacksRam(),
		LoRAs: LoRAsFromProto(p.GetLoras()),
		Fit:   p.GetFit(), Notes: p.GetNotes(), Content: p.GetContent(), Graph: p.GetGraph(),
		Pair: p.GetPair(), ByTurns: p.GetByTurns(), Cause: p.GetCause(), Objective: p.GetObjective(), KV: p.GetKv(), Causal: p.GetCausal(), StateBits: int(p.GetStateBits()), Shared: p.GetShared(),
		Eviction: evictionFromProto(name, p.GetEviction()), Resumes: p.GetResumes(), PrefersReplicas: p.GetPrefersReplicas(), Recorded: recordedFromProto(p.GetRecorded()),
		Precision: kernels.Precision(p.GetPrecision()), Kernels: p.GetKernels(), AwaitsTrials: p.GetAwaitsTrials(),
	}
	if s := p.GetSpeedup(); s != nil {
		out.Speedup = &planner.Speedup{Node: s.NodeName, Forward: s.Forward, Pair: s.Pair}
	}
	out.ComfyUIAlone, out.ComfyUIForwards = view.ComfyUIAlone(p), p.GetComfyuiForwardSeconds()
	if p.GetFormer() != nil {
		former := PlanFromProto(name, p.GetFormer())
		out.Former = &former
	}
	out.Stages, out.Replicas = stagesFromProto(slices.Concat(p.GetStages(), p.GetEviction().GetReplicas()))
	for _, u := range p.GetUnused() {
		out.Unused = append(out.Unused, reconcile.Unused{Node: u.GetNode(), ID: u.GetNodeId(), Reason: u.GetReason()})
	}
	for _, l := range p.GetIfLost() {
		out.IfLost = append(out.IfLost, reconcile.Loss{Node: l.GetNode(), ID: l.GetNodeId(), Consequence: l.GetConsequence()})
	}
	for _, b := range p.GetBarred() {
		out.Barred = append(out.Barred, reconcile.Barred{
			Node: b.GetNode(), Name: b.GetName(), Failed: b.GetFailed(), Message: b.GetMessage(), Revision: b.GetRevision(),
			Device: b.GetDevice(), Donor: b.GetDonor(), File: b.GetFile(),
		})
	}
	return out
}

// objectiveFromProto parses an objective that was validated when it was written. An unknown one,
// written by a newer version, counts as the latency of one forward.
func objectiveFromProto(text string) placement.Objective {
	o, err := placement.ParseObjective(text)
	if err != nil {
		return placement.Objective{}
	}
	return o
}

func stageFromProto(s *pb.Stage) reconcile.Stage {
	out := reconcile.Stage{
		Seat: assignmentFromProto(s), Pipeline: int(s.GetPipeline()), First: int(s.GetFirstBlock()), Blocks: int(s.GetBlocks()), Head: s.GetHead(), Tail: s.GetTail(),
		Storage: s.GetStorage(), Compute: s.GetCompute(), Class: s.GetNumericsClass(), Aside: s.GetAside(), RAMCopy: s.GetRamCopy(), Retained: s.GetRetainedBytes(), Uncopied: s.GetUncopiedBytes(), Split: s.GetSplit(), Exchange: s.GetExchange(), HeadGroups: int(s.GetHeadGroups()), KV: s.GetKv(), Sums: s.GetSums(),
	}
	for _, r := range s.GetRanks() {
		out.Ranks = append(out.Ranks, reconcile.Rank{Device: r.GetDevice(), Share: r.GetShare(), PeakBytes: r.GetPeakBytes()})
	}
	for _, m := range s.GetMembers() {
		out.Members = append(out.Members, reconcile.Member{Seat: assignmentFromProto(m), Share: m.GetShare(), Heads: m.GetHeads(), Without: m.GetWithout(), Class: m.GetDeviceClass(), Busy: m.GetBusySeconds()})
	}
	return out
}

// assignmentFromProto reads the device assignment of a stage or a member.
func assignmentFromProto(s interface {
	GetNode() string
	GetNodeName() string
	GetDevice() string
	GetAddress() string
	GetIncarnation() string
	GetStored() bool
	GetSlots() uint32
	GetRing() uint32
	GetKernels() string
	GetTiers() []*pb.BlockTier
	GetForecast() *pb.StageForecast
}) reconcile.Seat {
	return reconcile.Seat{
		Node: s.GetNode(), Name: s.GetNodeName(), Device: s.GetDevice(), Address: s.GetAddress(), Incarnation: s.GetIncarnation(),
		Stored: s.GetStored(), Slots: int(s.GetSlots()), Ring: int(s.GetRing()), Tiers: tiersFromProto(s.GetTiers()), Forecast: forecastFromProto(s.GetForecast()), Kernels: s.GetKernels(),
	}
}

func forecastFromProto(f *pb.StageForecast) reconcile.StageForecast {
	return reconcile.StageForecast{
		Compute: f.GetComputeSeconds(), Expand: f.GetExpandSeconds(), Hop: f.GetHopSeconds(), Load: f.GetLoadSeconds(),
		PeakBytes: f.GetPeakBytes(), Correction: f.GetCorrection(), Calibration: f.GetCalibration(),
		HostPeakBytes: f.GetHostPeakBytes(), KeptBytes: f.GetKeptBytes(), Stream: f.GetStreamSeconds(), Stall: f.GetStallSeconds(),
		Idle: f.GetIdleBytes(), HostIdle: f.GetIdleHostBytes(), Switch: f.GetSwitchSeconds(), LoadBytes: f.GetLoadBytes(), RAMCopyBytes: f.GetRamCopyBytes(),
	}
}

func evictionToProto(e *reconcile.Eviction) *pb.Eviction {
	if e == nil {
		return nil
	}
	out := &pb.Eviction{Reason: e.Reason, Waiting: e.Waiting, BlockedBy: e.BlockedBy}
	if e.InRAM != nil {
		kept := *e.InRAM
		kept.Replicas = nil // the evicted plan has them
		out.InRam = PlanToProto(&kept)
	}
	return out
}

func evictionFromProto(name string, e *pb.Eviction) *reconcile.Eviction {
	if e == nil {
		return nil
	}
	out := &reconcile.Eviction{Reason: e.GetReason(), Waiting: e.GetWaiting(), BlockedBy: e.GetBlockedBy()}
	if e.GetInRam() != nil {
		p := PlanFromProto(name, e.GetInRam())
		out.InRAM = &p
	}
	return out
}

// PlanEvent returns the event that describes where a plan has its stages.
func PlanEvent(p *pb.Plan) event.PlanChanged {
	out := event.PlanChanged{Deployment: p.GetDeployment(), Epoch: p.GetEpoch(), Nodes: clusterstate.PlanNodes(p), PlacedOn: view.Nodes(p)}
	for _, s := range p.GetStages() {
		out.Pipelines = max(out.Pipelines, int(s.Pipeline)+1)
		switch {
		case len(s.Members) > 1 && !s.Sums:
			out.Split = s.Split
		case s.Sums:
			out.Split = string(placement.SplitSums)
		case len(s.Ranks) > 1:
			out.Split = string(placement.SplitTensor)
		}
	}
	if out.Pipelines == 1 {
		out.Pipelines = 0
	}
	return out
}

// LoRAsFromProto converts the LoRAs of a spec or plan.
func LoRAsFromProto(in []*pb.LoRA) (out []reconcile.LoRA) {
	for _, l := range in {
		out = append(out, reconcile.LoRA{
			ID: l.GetId(), Name: l.GetName(), Mode: lora.Mode(cmp.Or(l.GetMode(), string(lora.Add))), Strength: l.GetStrength(), Layers: int(l.GetLayers()), Notes: l.GetNotes(),
			Params: l.GetHyperParameters(), Brought: l.GetBrought(), Content: l.GetContent(),
		})
	}
	return out
}

func lorasToProto(in []reconcile.LoRA) (out []*pb.LoRA) {
	for i := range in {
		l := &in[i]
		out = append(out, &pb.LoRA{Id: l.ID, Name: l.Name, Mode: string(l.Mode), Strength: l.Strength, Layers: uint32(l.Layers), Notes: l.Notes, HyperParameters: l.Params, Brought: l.Brought, Content: l.Content})
	}
	return out
}

func workloadFromProto(w *pb.Workload) reconcile.Workload {
	return reconcile.Workload{Dims: w.GetDims(), InFlight: int(w.GetInFlight())}
}

func workloadToProto(w reconcile.Workload) *pb.Workload {
	return &pb.Workload{Dims: w.Dims, InFlight: uint32(w.InFlight)}
}

// SpecFromProto converts the stored spec of a deployment.
func SpecFromProto(name string, p *pb.DeploymentSpec) reconcile.Spec {
	s := reconcile.Spec{
		Name: name, ID: p.GetId(), Generation: p.GetGeneration(), Model: p.GetModel(),
		Workload: workloadFromProto(p.GetWorkload()), DType: p.GetDtype(), Excludes: p.GetExcludes(), Objective: objectiveFromProto(p.GetObjective()),
		LoRAs:      LoRAsFromProto(p.GetLoras()),
		Allocation: p.GetAllocation(), Compat: p.GetCompat(), VirtualVRAM: p.GetVirtualVramBytes(), Fit: p.GetFit(),
		Reserve: p.GetReserveBytes(), Storage: p.GetStorage(), Compute: p.GetCompute(),
		Pair: p.GetSecond(), Split: p.GetSplit(), Numerics: p.GetNumerics(), KV: p.GetKv(), Causal: p.GetCausal(), StateBits: int(p.GetStateBits()), Rebalance: p.GetRebalance(), PrefersReplicas: p.GetPrefersReplicas(),
		Precision: kernels.Precision(p.GetPrecision()), Kernels: p.GetKernels(), Recorded: recordedFromProto(p.GetRecorded()),
	}
	if s.Recorded != nil {
		removeUnsupported(&s)
	}
	if p.GetFirst() != "" {
		s.Pair = name
	}
	for _, x := range p.GetPins() {
		s.Pins = append(s.Pins, reconcile.Pin{Node: x.GetNode(), First: int(x.GetFirstBlock()), Blocks: int(x.GetBlocks())})
	}
	return s
}
