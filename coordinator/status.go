// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/internal/readiness"
	"github.com/distorch/distorch/coordinator/internal/rebalance"
	"github.com/distorch/distorch/coordinator/internal/records"
	"github.com/distorch/distorch/coordinator/numerics"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Status shows one deployment, or all.
func (c *Coordinator) Status(ctx context.Context, req *pb.StatusRequest) (*pb.StatusResponse, error) {
	st, err := c.read(ctx)
	if err != nil {
		return nil, err
	}
	names := slices.Sorted(maps.Keys(st.Specs))
	if name := req.GetName(); name != "" {
		if _, ok := st.Specs[name]; !ok {
			return nil, toStatus(unknownDeployment(st, name))
		}
		if req.GetLoad() && c.cache.Reserve(ctx, clientOf(ctx), st, st.Specs[name].Value) {
			return c.Status(ctx, &pb.StatusRequest{Name: name}) // it may have been evicted since st
		}
		names = []string{name}
	}
	out := &pb.StatusResponse{}
	for _, name := range names {
		d := c.statusOf(st, name)
		c.cache.DescribeQueue(st, d, clientOf(ctx))
		if req.GetName() != "" {
			c.addDetails(ctx, st, d)
		}
		c.tables.DescribeStatus(d, req.GetName() != "")
		out.Deployments = append(out.Deployments, d)
	}
	out.Leader, err = c.cfg.Store.Leader(ctx)
	if err != nil && !errors.Is(err, store.ErrNotFound) && !errors.Is(err, store.ErrUnavailable) {
		return nil, toStatus(err)
	}
	return out, nil
}

// addDetails adds the agents' statistics, better plans and the second model of a pair to a status.
func (c *Coordinator) addDetails(ctx context.Context, st *store.State, d *pb.DeploymentStatus) {
	if d.Ready {
		d.Stages = readiness.AddMemberProblems(st, d.Plan, c.stageStats(ctx, d.Plan))
	}
	d.Former = rebalance.DescribeFormer(c.snapshot, st, d.Spec.GetName(), true)
	if _, overHTTPS := Client(ctx); !overHTTPS { // clients are not shown the result, and the search would delay their runs
		d.Faster = rebalance.DescribeFaster(c.snapshot, st, d)
	}
	second := d.Spec.GetSecond()
	if _, ok := st.Specs[second]; !ok {
		return
	}
	d.Second = c.statusOf(st, second)
	d.Second.Former = rebalance.DescribeFormer(c.snapshot, st, second, true)
	if d.Second.Ready {
		d.Second.Stages = readiness.AddMemberProblems(st, d.Second.Plan, c.stageStats(ctx, d.Second.Plan))
	}
}

// statsTimeout bounds how long a status waits for an agent.
const statsTimeout = 2 * time.Second

// stageStats asks the agents of a plan for the statistics of its stages. Agents that do not answer
// in time are left out.
func (c *Coordinator) stageStats(ctx context.Context, p *pb.Plan) []*pb.StageStats {
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	asked := map[string]bool{}
	_, overHTTPS := Client(ctx)
	var mu sync.Mutex
	var all []*pb.StageStats
	var wg sync.WaitGroup
	for _, s := range p.GetStages() {
		if asked[s.GetNode()] || overHTTPS && s.GetOnDemand() { // a frozen replica must not delay a client's run
			continue
		}
		asked[s.GetNode()] = true
		wg.Go(func() {
			res, err := c.agents.Stats(ctx, s.GetAddress(), s.GetNode(), &pb.StageStatsRequest{DeploymentId: p.GetDeploymentId()})
			if errors.Is(err, agents.ErrUnconfigured) {
				return
			}
			if err != nil {
				c.log.Info("cannot read stage statistics", "node_id", s.GetNode(), "error", err)
				c.Suspect(s.GetNode())
				return
			}
			mu.Lock()
			defer mu.Unlock()
			for _, x := range res.GetStages() {
				if isOfPlan(x, p) {
					x.NumericsClass = numerics.Last(p.Stages[x.Stage], x.Members)
					all = append(all, x)
				}
			}
		})
	}
	wg.Wait()
	slices.SortFunc(all, func(a, b *pb.StageStats) int {
		return cmp.Or(cmp.Compare(a.GetStage(), b.GetStage()), cmp.Compare(a.GetNode(), b.GetNode()))
	})
	return all
}

// isOfPlan reports whether statistics belong to a stage of a plan. A node may also report stages of
// the previous or the next plan.
func isOfPlan(x *pb.StageStats, p *pb.Plan) bool {
	i := int(x.GetStage())
	if i >= len(p.GetStages()) {
		return false
	}
	s := p.GetStages()[i]
	return s.GetNode() == x.GetNode() && s.GetDevice() == x.GetDevice() && s.GetFirstBlock() == x.GetFirstBlock() && s.GetBlocks() == x.GetBlocks()
}

// statusOf returns the status of a deployment that has a spec.
func (c *Coordinator) statusOf(st *store.State, name string) *pb.DeploymentStatus {
	d := &pb.DeploymentStatus{Spec: st.Specs[name].Value, Plan: st.Plans[name].Value}
	for of, e := range st.Observed {
		if of.Of == name {
			d.Observed = append(d.Observed, e.Value)
		}
	}
	slices.SortFunc(d.Observed, func(a, b *pb.Observed) int { return cmp.Compare(a.GetNode(), b.GetNode()) })
	compared := c.files.Index(st)
	for _, n := range compared.Holders[d.Spec.GetModel()] {
		d.Holders = append(d.Holders, records.NodeName(st, n))
	}
	slices.Sort(d.Holders)
	if d.Ready, d.Message, d.Loading = readiness.Check(st, d); d.Ready && d.Spec.GetRecorded() == nil && c.hasOutdatedGraph(st, name) {
		d.Ready, d.Message = false, "the graph of "+d.Plan.GetModelName()+" was corrected; the leader has not placed it again yet"
	}
	quarantine.AddToStatus(st, d, c.monitor.Flapping())
	d.Former = rebalance.DescribeFormer(c.snapshot, st, name, false)
	c.cache.Describe(st, d)
	compared.Originals.AddReplacements(st, d)
	d.Plan = withSwitchTime(st, d)
	if len(d.Plan.GetStages()) > 0 {
		text, unsure := compared.CheckPlan(d.Plan)
		d.Copies, d.Plan = text, modelfiles.WithCaveat(d.Plan, unsure)
	}
	return d
}

// Deployment implements endpoint.Plans.
func (c *Coordinator) Deployment(ctx context.Context, name string) (endpoint.Deployment, error) {
	st, _, err := c.State(ctx)
	if err != nil {
		return endpoint.Deployment{}, err
	}
	d, err := c.deployment(st, name)
	if err == nil && d.Ready {
		return d, nil
	}
	// Another coordinator may have answered from a newer state already.
	if st, err = c.cfg.Store.ReadState(ctx); err != nil {
		return endpoint.Deployment{}, toStatus(err)
	}
	d, err = c.deployment(st, name)
	return d, toStatus(err)
}

func (c *Coordinator) deployment(st *store.State, name string) (endpoint.Deployment, error) {
	if _, ok := st.Specs[name]; !ok {
		return endpoint.Deployment{}, unknownDeployment(st, name)
	}
	s := c.statusOf(st, name)
	d := endpoint.Deployment{Plan: s.Plan, Ready: s.Ready, Message: s.Message, Cached: s.Cache != nil}
	d.Weights, d.Replaced = modelfiles.LoadedVersion(s), len(s.Replacements) > 0
	d.ByCost = !slices.ContainsFunc(store.Seats(s.Plan), func(seat store.Seat) bool { return !records.AdmitsByCost(st, seat.GetNode()) })
	for _, n := range s.Loading {
		d.Loading = append(d.Loading, int(n))
	}
	if s.Spec.GetRecorded() != nil {
		return c.withTable(st, d, s)
	}
	g, err := c.deployedGraph(st, s.Plan, s.Spec.GetModel())
	d.Graph = g
	return d, err
}
