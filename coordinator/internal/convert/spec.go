// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"cmp"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/lora"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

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
		Pair: p.GetSecond(), Split: p.GetSplit(), Numerics: p.GetNumerics(), KV: p.GetKv(), Rebalance: p.GetRebalance(),
	}
	if p.GetFirst() != "" {
		s.Pair = name
	}
	for _, x := range p.GetPins() {
		s.Pins = append(s.Pins, reconcile.Pin{Node: x.GetNode(), First: int(x.GetFirstBlock()), Blocks: int(x.GetBlocks())})
	}
	return s
}
