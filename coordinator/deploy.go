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
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/kernels"
	"github.com/distorch/distorch/placement"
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
	if asked != nil {
		asked.Client = clientOf(ctx) // the plan is for that client's machine
	}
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
	if spec.Client = client; before.Value != nil && (client != "" || specs.IsSame(before.Value, req.GetSpec(), spec)) {
		spec.Client = before.Value.GetClient() // who made it
	}
	if before.Value != nil {
		spec.Owner = before.Value.GetOwner()
	}
	switch {
	case req.GetIfChanged() && specs.IsSame(before.Value, req.GetSpec(), spec) && specs.HasSameLoRAs(st.Specs[spec.GetSecond()].Value, second):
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
	p := reconcile.Propose(s, c.specForPlanning(st, spec.GetName(), spec))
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
	specs.CompleteWorkload(st.Models[id].Value, spec.GetWorkload())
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
