// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"sync"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/internal/blocktables"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	maxInFlight = 64
	maxPins     = 1024
)

// proposer validates and plans deployments. It writes nothing to the store.
type proposer struct {
	reader    *stateReader
	snapshots *snapshotter
	nodeFiles *nodeFiles
	store     *store.Store
	agents    callbacks
	tables    *blocktables.Cache
	indexer   *modelfiles.Indexer

	explaining sync.Mutex // held while a plan is explained
}

// plan implements [Coordinator.Plan].
func (pr *proposer) plan(ctx context.Context, req *pb.PlanRequest) (*pb.PlanResponse, error) {
	st, err := pr.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	asked := operatorSpec(st, req.GetSpec())
	if asked != nil && req.Stream != nil {
		out, err := pr.forecastStream(ctx, st, asked, req.Stream)
		return out, toStatus(err)
	}
	if asked != nil {
		asked.Client = clientOf(ctx) // the plan is for that client's machine
	}
	if st, err = pr.nodeFiles.listNamed(ctx, st, specFiles(asked)...); err != nil {
		return nil, err
	}
	spec, p, err := pr.proposeWithScan(ctx, st, asked)
	if err != nil {
		return nil, toStatus(err)
	}
	if p, err = pr.askPlanner(ctx, req, p, true); err != nil {
		return nil, toStatus(err)
	}
	_, q, err := pr.proposeSecond(ctx, asked, spec, p)
	if err == nil && q != nil {
		q, err = pr.askPlanner(ctx, req, q, false)
	}
	if err != nil {
		return nil, toStatus(err)
	}
	out, err := pr.planResponse(st, p, q)
	if q != nil && err == nil {
		out.Second, err = pr.planResponse(st, q, p)
	}
	return out, toStatus(err)
}

// planResponse converts a proposal for the caller. The argument other is the proposal of the other
// model of a pair, or nil.
func (pr *proposer) planResponse(st *store.State, p, other *reconcile.Proposal) (out *pb.PlanResponse, err error) {
	out = &pb.PlanResponse{Plan: convert.PlanToProto(&p.Plan), Explanation: p.Explanation, Protocol: protocol.Version}
	out.Plan.Recorded = pr.tables.Describe(out.Plan.Recorded, true)
	if other != nil && out.Plan.Forecast != nil {
		out.Plan.Forecast.SwitchSeconds = reconcile.Switch(&p.Plan, &other.Plan)
	}
	if out.Explanation != "" {
		out.Explanation += "precision: " + cmp.Or(out.Plan.Precision, string(kernels.Exact)) + "\n"
	}
	if said, unsure := pr.indexer.Index(st).CheckPlan(out.Plan); unsure {
		out.Plan = modelfiles.WithCaveat(out.Plan, unsure)
		out.Explanation += said + "\n"
	}
	if p.Err != nil {
		out.Explanation = p.Err.Error() + "\n"
	}
	return out, addReport(out, p)
}

// propose validates, completes and places a spec. It returns an error only for an invalid spec or a
// panic. A lack of memory is reported in the proposal.
func (pr *proposer) propose(st *store.State, in *pb.DeploymentSpec, beside ...plannedNeighbour) (*pb.DeploymentSpec, *reconcile.Proposal, error) {
	spec, ok := proto.Clone(in).(*pb.DeploymentSpec)
	if !ok || in == nil {
		return nil, nil, invalid("the request has no deployment")
	}
	if err := checkSpec(spec); err != nil {
		return nil, nil, err
	}
	complete := completeHandWritten
	if spec.Recorded != nil {
		complete = pr.completeRecorded
	}
	if err := complete(st, spec); err != nil {
		return nil, nil, err
	}
	for _, p := range spec.Pins {
		if err := knownNode(st, p.GetNode()); err != nil {
			return nil, nil, err
		}
	}
	if err := checkExcludes(st, spec.Excludes); err != nil {
		return nil, nil, err
	}
	s := pr.snapshots.snapshot(st)
	for _, b := range beside {
		b.addTo(&s)
	}
	var p reconcile.Proposal
	wanted := pr.snapshots.specForPlanning(st, spec.GetName(), spec)
	if err := s.Try(wanted.Name, func() { p = reconcile.Propose(s, wanted) }); err != nil {
		return nil, nil, err
	}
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
	spec.Objective = specs.Objective(st.Models[id].Value, spec)
	specs.CompleteWorkload(st.Models[id].Value, spec)
	return completePair(st, spec)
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
	if err := specs.CheckModes(s); err != nil {
		return &InvalidError{err}
	}
	if err := normalisePrecision(s); err != nil {
		return err
	}
	for _, p := range s.GetPins() {
		if p.GetBlocks() > 1<<20 || p.GetFirstBlock() > 1<<20 {
			return invalid("pin of node %q: no model has block %d", p.GetNode(), uint64(p.GetFirstBlock())+uint64(p.GetBlocks()))
		}
	}
	return nil
}

// proposeWithScan is propose, except that the nodes scan their folders first if a file is unknown
// or nothing fits. The file may have arrived a moment ago, or may be unusable.
func (pr *proposer) proposeWithScan(ctx context.Context, st *store.State, in *pb.DeploymentSpec, beside ...plannedNeighbour) (spec *pb.DeploymentSpec, p *reconcile.Proposal, err error) {
	names := specFiles(in)
	defer func() { err = mentionAbsent(st, p, err) }()
	spec, p, err = pr.propose(st, in, beside...)
	unknown, ok := errors.AsType[*UnknownError](err)
	missing := errors.Is(err, errNoSecondFile) || ok && (unknown.Kind == kindModel || unknown.Kind == kindLoRA)
	if !pr.agents.canScan() || (err != nil || p.Err == nil) && !missing {
		return spec, p, err
	}
	unused := pr.nodeFiles.scanFolders(ctx, st, names)
	now, err := pr.store.ReadState(ctx)
	if err != nil {
		return nil, nil, err
	}
	st = now
	spec, p, err = pr.propose(st, in, beside...)
	if unknown, ok := errors.AsType[*UnknownError](err); ok {
		unknown.Unused, unknown.Unsupported = describeUnused(unused, unknown.Name)
	}
	if err == nil && p.Err != nil && !modelfiles.IsHeld(st, spec.GetModel()) {
		if why, _ := describeUnused(unused, names[0]); why != "" { // the file was usable before
			p.Err = fmt.Errorf("%w; %s", p.Err, why)
			p.Plan.Infeasible = p.Err.Error()
		}
	}
	return spec, p, err
}
