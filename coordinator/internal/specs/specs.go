// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package specs validates, completes and compares the specs of deployments. It is pure, and only
// package coordinator imports it.
package specs

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/allocation"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// CheckModes validates the settings of a spec that control parallelism and offloading.
func CheckModes(s *pb.DeploymentSpec) error {
	switch s.GetRebalance() {
	case "", reconcile.RebalanceNever, reconcile.RebalanceIdle, reconcile.RebalanceLive:
	default:
		return fmt.Errorf("rebalance %q: use never, idle or live", s.GetRebalance())
	}
	switch s.GetSplit() {
	case "", string(placement.SplitLayers), string(placement.SplitTokens), string(placement.SplitTensor), string(placement.SplitSums):
	default:
		return fmt.Errorf("split %q: use layers, tokens, tensor or sums, or omit it to get the fastest", s.GetSplit())
	}
	switch s.GetNumerics() {
	case "", string(placement.NumericsAny), string(placement.NumericsTokens), string(placement.NumericsOne):
	default:
		return fmt.Errorf("numerics %q: use any, tokens or one, or omit it for plans whose output is identical in every run", s.GetNumerics())
	}
	if s.GetSplit() == string(placement.SplitSums) && s.GetNumerics() == string(placement.NumericsOne) {
		return fmt.Errorf("split sums changes the output compared with one device, which numerics one rules out: use split tensor, or omit numerics")
	}
	switch kv := s.GetKv(); {
	case kv != "" && kv != placement.KVInt8:
		return fmt.Errorf("kv %q: use int8, or omit it to transfer K and V unquantised", kv)
	case kv != "" && s.GetDtype() == "f16":
		return fmt.Errorf("kv int8 does not support the dtype f16: use bf16, or omit kv")
	case kv != "" && s.GetNumerics() == string(placement.NumericsOne):
		return fmt.Errorf("kv int8 changes the output compared with one device, which numerics one rules out: omit one of them")
	}
	switch s.GetFit() {
	case "", string(placement.FitFallback), string(placement.FitStrict):
	default:
		return fmt.Errorf("fit %q: use fallback or strict", s.GetFit())
	}
	switch s.GetStorage() {
	case "", reconcile.StorageFP8:
	default:
		return fmt.Errorf("storage %q: use fp8, or omit it to keep the weights in the file's format", s.GetStorage())
	}
	switch s.GetCompute() {
	case "", reconcile.ComputeInt8:
	default:
		return fmt.Errorf("compute %q: use int8, or omit it to dequantise int8 layers", s.GetCompute())
	}
	switch s.GetCompat() {
	case "":
	case string(allocation.Distorch2):
		if s.GetAllocation() == "" {
			return fmt.Errorf("compat distorch2 requires an allocation string; give one, or omit compat")
		}
	default:
		return fmt.Errorf("compat %q: use distorch2, or omit it for distorch's own rules", s.GetCompat())
	}
	switch {
	case len(s.GetAllocation()) > allocation.MaxLength:
		return fmt.Errorf("an allocation string of %d bytes: at most %d", len(s.GetAllocation()), allocation.MaxLength)
	case s.GetAllocation() != "" && s.GetVirtualVramBytes() > 0:
		return fmt.Errorf("an allocation string and virtual VRAM are both given; put both into the string, such as #cuda:0;8gb;cpu")
	case len(s.GetPins()) > 0 && (s.GetAllocation() != "" || s.GetVirtualVramBytes() > 0):
		return fmt.Errorf("pins cannot be combined with an allocation or virtual VRAM: use one of them")
	}
	if s.GetCausal() && s.GetRecorded() != nil {
		return fmt.Errorf("the option causal selects a hand-written graph, which a recorded model does not use: omit one of them")
	}
	return checkStateBits(s)
}

// IsSame reports whether a completed spec asks for the same as the stored one. Settings that the
// request left open keep their stored values.
func IsSame(before, asked, spec *pb.DeploymentSpec) bool {
	if before == nil {
		return false
	}
	want := proto.CloneOf(spec)
	want.Generation, want.Id, want.Client = before.GetGeneration(), before.GetId(), before.GetClient()
	want.ModelName = before.GetModelName() // its file may have been renamed
	for i, l := range want.Loras {
		if i < len(before.GetLoras()) && before.Loras[i].GetId() == l.GetId() {
			l.Name = before.Loras[i].GetName()
		}
	}
	for _, l := range before.GetLoras() { // come and go with forwards
		if l.GetBrought() {
			want.Loras = append(want.Loras, l)
		}
	}
	if asked.GetDtype() == "" {
		want.Dtype = before.GetDtype()
	}
	if asked.GetWorkload().GetInFlight() == 0 {
		want.Workload.InFlight = before.GetWorkload().GetInFlight()
	}
	if asked.GetObjective() == "" {
		want.Objective = before.GetObjective()
	}
	if asked.GetRebalance() == "" {
		want.Rebalance = before.GetRebalance()
	}
	return proto.Equal(before, want)
}

// Objective returns a deployment's objective. The default is the latency of one step, which is
// two forwards for a model with classifier-free guidance.
func Objective(r *pb.ModelRecord, spec *pb.DeploymentSpec) string {
	o, err := placement.ParseObjective(spec.GetObjective())
	if err == nil && o != (placement.Objective{}) {
		return o.Format()
	}
	p, err := ParamsFor(r, spec.GetCausal())
	if err != nil || spec.GetRecorded() != nil && spec.Recorded.Part != reconcile.PartDiffusion {
		return placement.Objective{}.Format() // no known family, or another part of its checkpoint
	}
	names := []string{r.GetName()}
	for _, l := range spec.GetLoras() {
		names = append(names, l.GetName())
	}
	if families.Branches(p, names...) > 1 {
		return string(placement.ObjectivePair)
	}
	return placement.Objective{}.Format()
}

// CompleteWorkload fills in the dimensions that a spec's workload leaves to the model's family.
func CompleteWorkload(r *pb.ModelRecord, spec *pb.DeploymentSpec) {
	w := spec.GetWorkload()
	p, err := ParamsFor(r, spec.GetCausal())
	if err != nil || w == nil {
		return // a newer build's record: the workload says all of it, or is refused
	}
	w.Dims = families.Workload(p, w.GetDims())
}
