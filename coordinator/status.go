// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/blocktables"
	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/faults"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/coordinator/internal/rebalance"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// statusReporter reports the status of deployments to operators, the endpoint and metrics.
type statusReporter struct {
	reader    *stateReader
	snapshots *snapshotter
	stats     *statsReader
	store     *store.Store
	state     *clusterstate.Follower
	graphs    *convert.ModelCache
	tables    *blocktables.Cache
	indexer   *modelfiles.Indexer
	monitor   *monitor.Monitor
	cache     *modelcache.Cache
	stalls    readiness.Stalls
}

// status implements [Coordinator.Status].
func (r *statusReporter) status(ctx context.Context, req *pb.StatusRequest) (*pb.StatusResponse, error) {
	st, err := r.reader.read(ctx)
	if err != nil {
		return nil, err
	}
	names := slices.Sorted(maps.Keys(st.Specs))
	if name := req.GetName(); name != "" {
		if _, ok := st.Specs[name]; !ok {
			return nil, toStatus(unknownDeployment(st, name))
		}
		if req.GetLoad() && r.cache.Reserve(ctx, clientOf(ctx), st, st.Specs[name].Value) {
			return r.status(ctx, &pb.StatusRequest{Name: name}) // it may have been evicted since st
		}
		names = []string{name}
	}
	out := &pb.StatusResponse{}
	for _, name := range names {
		d := r.statusOf(st, name)
		r.cache.DescribeQueue(st, d, clientOf(ctx))
		if req.GetName() != "" {
			r.addDetails(ctx, st, d)
		}
		r.tables.DescribeStatus(d, req.GetName() != "")
		out.Deployments = append(out.Deployments, d)
	}
	out.Leader, err = r.store.Leader(ctx)
	if err != nil && !errors.Is(err, store.ErrNotFound) && !errors.Is(err, store.ErrUnavailable) {
		return nil, toStatus(err)
	}
	return out, nil
}

// addDetails adds the agents' statistics, better plans and the second model of a pair to a status.
func (r *statusReporter) addDetails(ctx context.Context, st *store.State, d *pb.DeploymentStatus) {
	if d.Ready {
		d.Stages = readiness.AddMemberProblems(st, d.Plan, r.stats.stageStats(ctx, d.Plan))
	}
	d.Former = rebalance.DescribeFormer(r.snapshots.snapshot, st, d.Spec.GetName(), true)
	if _, overHTTPS := Client(ctx); !overHTTPS { // clients are not shown the result, and the search would delay their runs
		d.Faster = rebalance.DescribeFaster(r.snapshots.snapshot, st, d)
	}
	second := d.Spec.GetSecond()
	if _, ok := st.Specs[second]; !ok {
		return
	}
	d.Second = r.statusOf(st, second)
	d.Second.Former = rebalance.DescribeFormer(r.snapshots.snapshot, st, second, true)
	if d.Second.Ready {
		d.Second.Stages = readiness.AddMemberProblems(st, d.Second.Plan, r.stats.stageStats(ctx, d.Second.Plan))
	}
}

// statusOf returns the status of a deployment that has a spec.
func (r *statusReporter) statusOf(st *store.State, name string) *pb.DeploymentStatus {
	d := &pb.DeploymentStatus{Spec: st.Specs[name].Value, Plan: readiness.AwaitingUpgrade(st, st.Plans[name].Value)}
	for of, e := range st.Observed {
		if of.Of == name {
			d.Observed = append(d.Observed, e.Value)
		}
	}
	slices.SortFunc(d.Observed, func(a, b *pb.Observed) int { return cmp.Compare(a.GetNode(), b.GetNode()) })
	compared := r.indexer.Index(st)
	for _, n := range compared.Holders[d.Spec.GetModel()] {
		d.Holders = append(d.Holders, clusterstate.NodeName(st, n))
	}
	slices.Sort(d.Holders)
	if d.Ready, d.Message, d.Loading = readiness.Check(st, d); d.Ready && d.Spec.GetRecorded() == nil && r.hasOutdatedGraph(st, name) {
		d.Ready, d.Message = false, "the graph of "+d.Plan.GetModelName()+" was corrected; the leader has not placed it again yet"
	}
	if stall := r.stalls.Describe(d.Plan, time.Now()); stall != "" {
		d.Message += "; " + stall
	}
	quarantine.AddToStatus(st, d, r.monitor.Flapping())
	d.Fault = faults.OfDeployment(st, d)
	d.Former = rebalance.DescribeFormer(r.snapshots.snapshot, st, name, false)
	r.cache.Describe(st, d)
	compared.Originals.AddReplacements(st, d)
	d.Plan = withSwitchTime(st, d)
	if len(d.Plan.GetStages()) > 0 {
		text, unsure := compared.CheckPlan(d.Plan)
		d.Copies, d.Plan = text, modelfiles.WithCaveat(d.Plan, unsure)
	}
	return d
}

// forEndpoint implements [Coordinator.Deployment].
func (r *statusReporter) forEndpoint(ctx context.Context, name string) (endpoint.Deployment, error) {
	st, _, err := r.reader.waitForState(ctx)
	if err != nil {
		return endpoint.Deployment{}, err
	}
	d, err := r.deployment(st, name)
	if err == nil && d.Ready {
		return d, nil
	}
	// Another coordinator may have answered from a newer state already.
	if st, err = r.store.ReadState(ctx); err != nil {
		return endpoint.Deployment{}, toStatus(err)
	}
	d, err = r.deployment(st, name)
	return d, toStatus(err)
}

func (r *statusReporter) deployment(st *store.State, name string) (endpoint.Deployment, error) {
	if _, ok := st.Specs[name]; !ok {
		return endpoint.Deployment{}, unknownDeployment(st, name)
	}
	s := r.statusOf(st, name)
	d := endpoint.Deployment{Plan: s.Plan, Ready: s.Ready, Message: s.Message, Fault: s.Fault, Cached: s.Cache != nil}
	d.Weights, d.Replaced = modelfiles.LoadedVersion(s), len(s.Replacements) > 0
	for _, o := range s.Observed {
		if o.GetEpoch() == s.Plan.GetEpoch() {
			d.LoadProgress += o.GetCopy().GetCopiedBytes() + o.GetLoadedBytes()
		}
	}
	for _, n := range s.Loading {
		d.Loading = append(d.Loading, int(n))
	}
	if s.Spec.GetRecorded() != nil {
		return r.withTable(st, d, s)
	}
	g, err := deployedGraph(r.graphs, st, s.Plan, s.Spec.GetModel())
	d.Graph = g
	return d, err
}

// replicas implements [Coordinator.Replicas].
func (r *statusReporter) replicas(ctx context.Context, deployment string, demand *pb.Demand) (*pb.DeploymentStatus, error) {
	st, _, err := r.reader.waitForState(ctx)
	if err != nil {
		return nil, err
	}
	spec := st.Specs[deployment].Value
	if spec == nil {
		return nil, toStatus(unknownDeployment(st, deployment))
	}
	if demand != nil {
		r.cache.SetDemand(spec, clientOf(ctx), demand, time.Now())
	}
	d := r.statusOf(st, deployment)
	d.Plan = proto.CloneOf(d.Plan)
	for _, s := range d.Plan.GetStages() { // A node that is finishing its runs must get no further prompt.
		if clusterstate.TakesNoWork(st.Nodes[s.GetNode()].Value) {
			d.Loading = append(d.Loading, s.GetPipeline())
		}
	}
	if seconds := reconcile.CurrentComputeSeconds(r.snapshots.snapshot(st), deployment); len(seconds) == len(d.Plan.GetStages()) {
		for i, s := range d.Plan.GetStages() {
			if s.Forecast != nil {
				s.Forecast.ComputeSeconds = seconds[i]
			}
		}
	}
	return d, nil
}

// readiness implements [Coordinator.Readiness].
func (r *statusReporter) readiness(st *store.State, deployment string) (ready bool, message string, err error) {
	if _, ok := st.Specs[deployment]; !ok {
		return false, "", toStatus(unknownDeployment(st, deployment))
	}
	d := r.statusOf(st, deployment)
	return d.GetReady(), d.GetMessage(), nil
}

// hasOutdatedGraph reports whether a deployment's plan was made for another graph than the one in
// its model's record.
func (r *statusReporter) hasOutdatedGraph(st *store.State, deployment string) bool {
	plan := st.Plans[deployment]
	for _, m := range r.graphs.Models(st.Models) {
		if m.ID == plan.Value.GetModel() {
			if plan.Value.GetCausal() {
				m = *m.AsCausal()
			}
			return m.Graph != nil && plan.Value.GetGraph() != m.Digest
		}
	}
	return false
}

// withTable adds the block table to a recorded deployment. It is that of the spec, so a deployment
// whose plan is older gets no graph, and its forwards wait for the new plan.
func (r *statusReporter) withTable(st *store.State, d endpoint.Deployment, s *pb.DeploymentStatus) (endpoint.Deployment, error) {
	table := r.tables.Get(s.Spec.Recorded)
	isCurrent := s.Plan.GetDeploymentId() == s.Spec.GetId() && s.Plan.GetGeneration() == s.Spec.GetGeneration()
	if why := readiness.Refusal(st, s.Plan); isCurrent && why != "" || table.Table == nil {
		return d, toStatus(&InvalidError{errors.New("deployment " + s.Spec.Name + ": " + cmp.Or(table.Model.Problem, why))})
	}
	if d.Recorded = table.Table; len(s.Plan.GetStages()) == 0 || s.Plan.GetGraph() == table.Model.Digest {
		d.Graph = table.Model.Graph
	}
	return d, nil
}
