// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/records"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/allocation"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

const (
	maxInFlight = 64
	maxPins     = 1024
)

func isNotFound(err error) bool { return status.Code(err) == codes.NotFound }

// Plan plans a deployment without changing anything. If the model fits nowhere, the plan gives the
// reason.
func (c *Coordinator) Plan(ctx context.Context, req *pb.PlanRequest) (*pb.PlanResponse, error) {
	st, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	asked := operatorSpec(st, req.GetSpec())
	spec, p, err := c.proposeWithScan(ctx, st, asked)
	if err != nil {
		return nil, toStatus(err)
	}
	if p, err = c.askPlanner(ctx, req, p, true); err != nil {
		return nil, toStatus(err)
	}
	_, q, err := c.proposeSecond(ctx, asked, spec, p)
	if err == nil && q != nil {
		q, err = c.askPlanner(ctx, req, q, false)
	}
	if err != nil {
		return nil, toStatus(err)
	}
	out, err := c.planResponse(st, p, q)
	if q != nil && err == nil {
		out.Second, err = c.planResponse(st, q, p)
	}
	return out, toStatus(err)
}

// planResponse converts a proposal for the caller. The argument other is the proposal of the other
// model of a pair, or nil.
func (c *Coordinator) planResponse(st *store.State, p, other *reconcile.Proposal) (out *pb.PlanResponse, err error) {
	out = &pb.PlanResponse{Plan: convert.PlanToProto(&p.Plan), Explanation: p.Explanation, Explained: true}
	out.Plan.Recorded = c.tables.Describe(out.Plan.Recorded, true)
	if other != nil && out.Plan.Forecast != nil {
		out.Plan.Forecast.SwitchSeconds = reconcile.Switch(&p.Plan, &other.Plan)
	}
	if out.Explanation != "" {
		out.Explanation += "precision: " + cmp.Or(out.Plan.Precision, string(kernels.Exact)) + "\n"
	}
	if said, unsure := c.files.Index(st).CheckPlan(out.Plan); unsure {
		out.Plan = modelfiles.WithCaveat(out.Plan, unsure)
		out.Explanation += said + "\n"
	}
	if p.Err != nil {
		out.Explanation = p.Err.Error() + "\n"
	}
	return out, addReport(out, p)
}

// Deploy stores a new deployment, or the next generation of one. The leader then places it.
func (c *Coordinator) Deploy(ctx context.Context, req *pb.DeployRequest) (*pb.DeployResponse, error) {
	st, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	name := req.GetSpec().GetName()
	if err := identity.ValidName(name); req.GetSpec() != nil && err != nil {
		return nil, toStatus(invalid("deployment: %w", err))
	}
	before := st.Specs[name]
	if first := before.Value.GetFirst(); first != "" {
		return nil, toStatus(secondModelError(name, first))
	}
	asked := operatorSpec(st, req.GetSpec())
	spec, p, err := c.proposeWithScan(ctx, st, asked)
	if err != nil {
		return nil, toStatus(err)
	}
	second, _, err := c.proposeSecond(ctx, asked, spec, p)
	if err != nil {
		return nil, toStatus(err)
	}
	client, _ := Client(ctx)
	if spec.Client = client; before.Value != nil && (client != "" || sameSpec(before.Value, req.GetSpec(), spec)) {
		spec.Client = before.Value.GetClient() // who made it
	}
	if before.Value != nil {
		spec.Owner = before.Value.GetOwner()
	}
	switch {
	case req.GetIfChanged() && sameSpec(before.Value, req.GetSpec(), spec) && hasSameLoRAs(st.Specs[spec.GetSecond()].Value, second):
		c.loadForOperator(ctx, st, before.Value)
		return &pb.DeployResponse{Spec: before.Value, Second: st.Specs[before.Value.GetSecond()].Value}, nil
	case before.Value != nil:
		if err := c.mayChange(ctx, before.Value); err != nil {
			return nil, toStatus(err)
		}
	}
	writes, err := pairWrites(st, spec, second)
	if err != nil {
		return nil, toStatus(err)
	}
	_, err = store.UpdateAll(ctx, c.cfg.Store, writes...)
	if errors.Is(err, store.ErrConflict) {
		err = fmt.Errorf("deployment %s: someone else changed it at the same time; check it and try again: %w", name, err)
	}
	if err != nil {
		return nil, toStatus(err)
	}
	c.log.Info("deployment changed", "deployment", name, "generation", spec.Generation, "model", spec.ModelName)
	c.loadForOperator(ctx, st, spec)
	return &pb.DeployResponse{Spec: spec, Second: second}, nil
}

// loadForOperator loads a cache entry that an operator has deployed again. Programs of earlier
// releases do not set StatusRequest.load, and would otherwise wait for it forever.
func (c *Coordinator) loadForOperator(ctx context.Context, st *store.State, spec *pb.DeploymentSpec) {
	if _, isClient := Client(ctx); !isClient {
		c.cache.Reserve(ctx, "", st, spec)
	}
}

// Undeploy removes a deployment; its plan follows and agents free its memory.
func (c *Coordinator) Undeploy(ctx context.Context, req *pb.UndeployRequest) (*pb.UndeployResponse, error) {
	st, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	name := req.GetName()
	e, ok := st.Specs[name]
	if !ok {
		return nil, toStatus(unknownDeployment(st, name))
	}
	if err := c.mayChange(ctx, e.Value); err != nil {
		return nil, toStatus(err)
	}
	if first := e.Value.GetFirst(); first != "" && st.Specs[first].Value != nil {
		return nil, toStatus(secondModelError(name, first))
	}
	writes := []store.Write[*pb.DeploymentSpec]{{Key: store.SpecKey(name), Revision: e.Revision}}
	if second := e.Value.GetSecond(); st.Specs[second].Value.GetFirst() == name {
		writes = append(writes, store.Write[*pb.DeploymentSpec]{Key: store.SpecKey(second), Revision: st.Specs[second].Revision})
	}
	if _, err := store.UpdateAll(ctx, c.cfg.Store, writes...); err != nil {
		return nil, toStatus(fmt.Errorf("undeploy %s: %w", name, err))
	}
	c.log.Info("deployment removed", "deployment", name)
	return &pb.UndeployResponse{}, nil
}

// mayChange rejects a client's change to a deployment that it did not create. A token with the
// scopes run, deploy and lend may also change those of other clients. Only operators change an
// operator's deployment.
func (c *Coordinator) mayChange(ctx context.Context, spec *pb.DeploymentSpec) error {
	client, ok := Client(ctx)
	switch {
	case !ok || client == spec.GetClient():
		return nil
	case spec.GetClient() == "":
		return fmt.Errorf("client %s: %w: deployment %s was made by an operator; use another name, or ask an operator to change it", client, errForbidden, spec.GetName())
	}
	record, err := store.Get(ctx, c.cfg.Store, store.ClientKey(client))
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return err
	}
	for _, scope := range []Scope{ScopeRun, ScopeDeploy, ScopeLend} {
		if !slices.Contains(record.Value.GetScopes(), string(scope)) {
			return fmt.Errorf("client %s: %w: deployment %s was made by client %s, and this token may change only its own deployments; use another name, or a token with the scopes run, deploy and lend", client, errForbidden, spec.GetName(), spec.GetClient())
		}
	}
	return nil
}

// sameSpec reports whether a completed spec asks for the same as the stored one. Settings that the
// request left open keep their stored values.
func sameSpec(before, asked, spec *pb.DeploymentSpec) bool {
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

// propose validates, completes and places a spec. It returns an error only for an invalid spec. A
// lack of memory is reported in the proposal.
func (c *Coordinator) propose(st *store.State, in *pb.DeploymentSpec, beside ...plannedNeighbour) (*pb.DeploymentSpec, *reconcile.Proposal, error) {
	spec, ok := proto.Clone(in).(*pb.DeploymentSpec)
	if !ok || in == nil {
		return nil, nil, invalid("the request has no deployment")
	}
	if err := checkSpec(spec); err != nil {
		return nil, nil, err
	}
	complete := completeHandWritten
	if spec.Recorded != nil {
		complete = c.completeRecorded
	}
	if err := complete(st, spec); err != nil {
		return nil, nil, err
	}
	for _, p := range spec.Pins {
		if err := knownNode(st, p.GetNode()); err != nil {
			return nil, nil, err
		}
	}
	for _, node := range spec.Excludes {
		if err := knownNode(st, node); err != nil && absentError(st, node) == nil { // one that is away stays out when it comes
			return nil, nil, fmt.Errorf("exclude: %w", err)
		}
	}
	s := c.snapshot(st)
	for _, b := range beside {
		b.addTo(&s)
	}
	p := reconcile.Propose(s, c.specForPlanning(spec.GetName(), spec))
	if p.Err != nil && !reconcile.Infeasible(p.Err) {
		return nil, nil, &InvalidError{p.Err}
	}
	if spec.Workload == nil {
		spec.Workload = &pb.Workload{}
	}
	spec.Workload.InFlight, spec.Dtype = uint32(p.Plan.Workload.InFlight), p.Plan.DType
	return spec, &p, nil
}

// completeHandWritten finds the files of a spec that runs a family's graph, and fills in its defaults.
func completeHandWritten(st *store.State, spec *pb.DeploymentSpec) error {
	id, err := resolveModel(st, kindModel, cmp.Or(spec.GetModel(), spec.GetModelName()), st.Specs[spec.GetName()].Value.GetModel())
	if err != nil {
		return err
	}
	if err := completeLoRAs(st, spec); err != nil {
		return err
	}
	spec.Model, spec.ModelName = id, modelfiles.Names(st)[id]
	spec.Objective = objectiveOf(st.Models[id].Value, spec)
	completeWorkload(st.Models[id].Value, spec.GetWorkload())
	return completePair(st, spec)
}

// completeWorkload fills in the dimensions that a workload leaves to the model's family.
func completeWorkload(r *pb.ModelRecord, w *pb.Workload) {
	p, err := families.Params(r.GetArchitecture(), r.GetHyperParameters())
	if err != nil || w == nil {
		return // a newer build's record: the workload says all of it, or is refused
	}
	w.Dims = families.Workload(p, w.GetDims())
}

// checkSpec checks what can be checked without the cluster, and normalises the precision.
func checkSpec(s *pb.DeploymentSpec) error {
	if _, err := placement.ParseObjective(s.GetObjective()); err != nil {
		return &InvalidError{err}
	}
	switch s.GetDtype() {
	case "", "f32", "bf16", "f16":
	default:
		return invalid("compute dtype %q: use f32, bf16 or f16", s.GetDtype())
	}
	if n := s.GetWorkload().GetInFlight(); n > maxInFlight {
		return invalid("%d forwards in flight: use 1 to %d", n, maxInFlight)
	}
	if len(s.GetPins()) > maxPins || len(s.GetExcludes()) > maxPins {
		return invalid("%d pins and %d excludes: at most %d of each", len(s.GetPins()), len(s.GetExcludes()), maxPins)
	}
	if err := cmp.Or(checkModes(s), normalisePrecision(s)); err != nil {
		return err
	}
	for _, p := range s.GetPins() {
		if p.GetBlocks() > 1<<20 || p.GetFirstBlock() > 1<<20 {
			return invalid("pin of node %q: no model has block %d", p.GetNode(), uint64(p.GetFirstBlock())+uint64(p.GetBlocks()))
		}
	}
	return nil
}

// checkModes validates the settings of a spec that control parallelism and offloading.
func checkModes(s *pb.DeploymentSpec) error {
	switch s.GetRebalance() {
	case "", reconcile.RebalanceNever, reconcile.RebalanceIdle, reconcile.RebalanceLive:
	default:
		return invalid("rebalance %q: use never, idle or live", s.GetRebalance())
	}
	switch s.GetSplit() {
	case "", string(placement.SplitLayers), string(placement.SplitTokens), string(placement.SplitTensor), string(placement.SplitSums):
	default:
		return invalid("split %q: use layers, tokens, tensor or sums, or omit it to get the fastest", s.GetSplit())
	}
	switch s.GetNumerics() {
	case "", string(placement.NumericsAny), string(placement.NumericsOne):
	default:
		return invalid("numerics %q: use any or one, or omit it for plans whose output is identical in every run", s.GetNumerics())
	}
	if s.GetSplit() == string(placement.SplitSums) && s.GetNumerics() == string(placement.NumericsOne) {
		return invalid("split sums changes the output compared with one device, which numerics one rules out: use split tensor, or omit numerics")
	}
	switch kv := s.GetKv(); {
	case kv != "" && kv != placement.KVInt8:
		return invalid("kv %q: use int8, or omit it to transfer K and V unquantised", kv)
	case kv != "" && s.GetDtype() == "f16":
		return invalid("kv int8 does not support the dtype f16: use bf16, or omit kv")
	case kv != "" && s.GetNumerics() == string(placement.NumericsOne):
		return invalid("kv int8 changes the output compared with one device, which numerics one rules out: omit one of them")
	}
	switch s.GetFit() {
	case "", string(placement.FitFallback), string(placement.FitStrict):
	default:
		return invalid("fit %q: use fallback or strict", s.GetFit())
	}
	switch s.GetStorage() {
	case "", reconcile.StorageFP8:
	default:
		return invalid("storage %q: use fp8, or omit it to keep the weights in the file's format", s.GetStorage())
	}
	switch s.GetCompute() {
	case "", reconcile.ComputeInt8:
	default:
		return invalid("compute %q: use int8, or omit it to dequantise int8 layers", s.GetCompute())
	}
	switch s.GetCompat() {
	case "":
	case string(allocation.Distorch2):
		if s.GetAllocation() == "" {
			return invalid("compat distorch2 requires an allocation string; give one, or omit compat")
		}
	default:
		return invalid("compat %q: use distorch2, or omit it for distorch's own rules", s.GetCompat())
	}
	switch {
	case len(s.GetAllocation()) > allocation.MaxLength:
		return invalid("an allocation string of %d bytes: at most %d", len(s.GetAllocation()), allocation.MaxLength)
	case s.GetAllocation() != "" && s.GetVirtualVramBytes() > 0:
		return invalid("an allocation string and virtual VRAM are both given; put both into the string, such as #cuda:0;8gb;cpu")
	case len(s.GetPins()) > 0 && (s.GetAllocation() != "" || s.GetVirtualVramBytes() > 0):
		return invalid("pins cannot be combined with an allocation or virtual VRAM: use one of them")
	}
	return nil
}

func knownNode(st *store.State, ref string) error {
	if _, ok := st.Nodes[ref]; ok {
		return nil
	}
	names := records.NodeNames(st)
	if slices.Contains(names, ref) {
		return nil
	}
	if err := absentError(st, ref); err != nil {
		return err
	}
	return &UnknownError{Kind: kindNode, Name: ref, Nearest: nearest(ref, names), Advice: "no agent of that name has joined; see `distorch nodes`"}
}

func unknownDeployment(st *store.State, name string) error {
	var names []string
	for n := range st.Specs {
		names = append(names, n)
	}
	slices.Sort(names)
	return &UnknownError{Kind: "deployment", Name: name, Nearest: nearest(name, names), Advice: "`distorch deployments` lists the names"}
}

// objectiveOf returns a deployment's objective. The default is the latency of one step, which is
// two forwards for a model with classifier-free guidance.
func objectiveOf(r *pb.ModelRecord, spec *pb.DeploymentSpec) string {
	o, err := placement.ParseObjective(spec.GetObjective())
	if err == nil && o != (placement.Objective{}) {
		return o.Word()
	}
	p, err := families.Params(r.GetArchitecture(), r.GetHyperParameters())
	if err != nil || spec.GetRecorded() != nil && spec.Recorded.Part != reconcile.PartDiffusion {
		return placement.Objective{}.Word() // no known family, or another part of its checkpoint
	}
	names := []string{r.GetName()}
	for _, l := range spec.GetLoras() {
		names = append(names, l.GetName())
	}
	if families.Branches(p, names...) > 1 {
		return string(placement.ObjectivePair)
	}
	return placement.Objective{}.Word()
}
