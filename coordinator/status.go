// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/placement"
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
		if req.GetLoad() && c.cache.reserve(ctx, clientOf(ctx), st, st.Specs[name].Value) {
			return c.Status(ctx, &pb.StatusRequest{Name: name}) // it may have been evicted since st
		}
		names = []string{name}
	}
	out := &pb.StatusResponse{}
	for _, name := range names {
		d := c.statusOf(st, name)
		c.cache.describeQueue(st, d, clientOf(ctx))
		if req.GetName() != "" {
			c.inFull(ctx, st, d)
		}
		out.Deployments = append(out.Deployments, d)
	}
	out.Leader, err = c.cfg.Store.Leader(ctx)
	if err != nil && !errors.Is(err, store.ErrNotFound) && !errors.Is(err, store.ErrUnavailable) {
		return nil, toStatus(err)
	}
	return out, nil
}

// inFull adds what the agents say and the other model of a pair.
func (c *Coordinator) inFull(ctx context.Context, st *store.State, d *pb.DeploymentStatus) {
	if d.Ready {
		d.Stages = withGone(st, d.Plan, c.stats(ctx, d.Plan))
	}
	d.Former = describeFormer(c.snapshot, st, d.Spec.GetName(), true)
	if _, overHTTPS := Client(ctx); !overHTTPS { // clients are not shown the result, and the search would delay their runs
		d.Faster = faster(c.snapshot, st, d)
	}
	second := d.Spec.GetSecond()
	if _, ok := st.Specs[second]; !ok {
		return
	}
	d.Second = c.statusOf(st, second)
	d.Second.Former = describeFormer(c.snapshot, st, second, true)
	if d.Second.Ready {
		d.Second.Stages = withGone(st, d.Second.Plan, c.stats(ctx, d.Second.Plan))
	}
}

// statsTimeout bounds what a status waits for an agent.
const statsTimeout = 2 * time.Second

// stats asks the agents of a plan what its stages did; those that do not answer
// in time are left out.
func (c *Coordinator) stats(ctx context.Context, p *pb.Plan) []*pb.StageStats {
	ctx, cancel := context.WithTimeout(ctx, statsTimeout)
	defer cancel()
	asked := map[string]bool{}
	var mu sync.Mutex
	var all []*pb.StageStats
	var wg sync.WaitGroup
	for _, s := range p.GetStages() {
		if asked[s.GetNode()] {
			continue
		}
		asked[s.GetNode()] = true
		wg.Go(func() {
			res, err := c.agents.Stats(ctx, s.GetAddress(), s.GetNode(), &pb.StageStatsRequest{DeploymentId: p.GetDeploymentId()})
			if errors.Is(err, errUnconfigured) {
				return
			}
			if err != nil {
				c.log.Info("no statistics of stages", "node_id", s.GetNode(), "error", err)
				c.Suspect(s.GetNode())
				return
			}
			mu.Lock()
			defer mu.Unlock()
			for _, x := range res.GetStages() {
				if describes(x, p) {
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

// describes says whether statistics are of a plan's stage: a node may have some of the plan
// before, or of the next one, too.
func describes(x *pb.StageStats, p *pb.Plan) bool {
	i := int(x.GetStage())
	if i >= len(p.GetStages()) {
		return false
	}
	s := p.GetStages()[i]
	return s.GetNode() == x.GetNode() && s.GetDevice() == x.GetDevice() && s.GetFirstBlock() == x.GetFirstBlock() && s.GetBlocks() == x.GetBlocks()
}

// statusOf is a deployment that has a spec.
func (c *Coordinator) statusOf(st *store.State, name string) *pb.DeploymentStatus {
	d := &pb.DeploymentStatus{Spec: st.Specs[name].Value, Plan: st.Plans[name].Value}
	for of, e := range st.Observed {
		if of.Of == name {
			d.Observed = append(d.Observed, e.Value)
		}
	}
	slices.SortFunc(d.Observed, func(a, b *pb.Observed) int { return cmp.Compare(a.GetNode(), b.GetNode()) })
	compared := c.files.compare(st)
	for _, n := range compared.holders[d.Spec.GetModel()] {
		d.Holders = append(d.Holders, nodeName(st, n))
	}
	slices.Sort(d.Holders)
	if d.Ready, d.Message, d.Loading = readiness(st, d); d.Ready && c.otherGraph(st, name) {
		d.Ready, d.Message = false, "the graph of "+d.Plan.GetModelName()+" was corrected; the leader has not placed it again yet"
	}
	addQuarantines(st, d, c.monitor.flapping())
	d.Former = describeFormer(c.snapshot, st, name, false)
	c.cache.describeCache(st, d)
	compared.originals.addReplacements(st, d)
	d.Plan = switching(st, d)
	if len(d.Plan.GetStages()) > 0 {
		text, unsure := compared.plan(d.Plan)
		d.Copies, d.Plan = text, withCopies(d.Plan, unsure)
	}
	return d
}

// readiness says whether every stage of a pipeline of the plan is loaded by the process that
// the plan means, or what is missing, and which other pipelines lack some.
func readiness(st *store.State, d *pb.DeploymentStatus) (ready bool, message string, loading []uint32) {
	p := d.Plan
	switch {
	case p == nil:
		return false, "the leader has not placed it yet", nil
	case p.GetDeploymentId() != d.Spec.GetId() || p.GetGeneration() != d.Spec.GetGeneration():
		return false, fmt.Sprintf("the leader has not placed generation %d yet", d.Spec.GetGeneration()), nil
	case len(p.GetStages()) == 0:
		return false, p.GetInfeasible(), nil
	}
	var missing []string
	pipelines := 0
	for _, s := range store.Seats(p) {
		if s.Member == 0 && (s.Index == 0 || s.GetPipeline() != p.Stages[s.Index-1].GetPipeline()) {
			pipelines++
		}
		what := stageState(st, p, s.Stage)
		if what == "" || goneMember(st, s) {
			continue
		}
		missing = append(missing, fmt.Sprintf("stage %d on %s: %s", s.Index, s.GetNodeName(), what))
		if !slices.Contains(loading, s.GetPipeline()) {
			loading = append(loading, s.GetPipeline())
		}
	}
	why := strings.Join(missing, "; ")
	if p.GetCause() != "" && len(missing) > 0 {
		why = recovery(st, p)
	}
	switch {
	case len(missing) == 0:
		return true, cmp.Or(unheard(st, p), fewer(st, p), "ready"), nil
	case len(loading) < pipelines:
		return true, fmt.Sprintf("ready by %d of %d pipelines; %s", pipelines-len(loading), pipelines, why), loading
	}
	return false, why, nil
}

// unheard names a node of a plan that does not answer or does not compute, or two that do
// not reach each other, and have their stages all the same as nothing else fits; empty
// without any.
func unheard(st *store.State, p *pb.Plan) string {
	const until = "; pictures go on when that is over, or when another node has room"
	for _, s := range store.Seats(p) {
		if b := nodeQuarantine(st, s.GetNode(), s.GetIncarnation()); s.Needed() && b != nil {
			return fmt.Sprintf("node %s at %s: %s", s.GetNodeName(), s.GetAddress(), b.GetWhy()) + until
		}
	}
	if b := parted(st, p); b != nil {
		return fmt.Sprintf("node %s does not reach node %s: %s", nodeName(st, b.Node), nodeName(st, b.Peer), b.Why) + until
	}
	return ""
}

// stageState is what keeps a stage from running, or nothing.
func stageState(st *store.State, p *pb.Plan, s *pb.Stage) string {
	n, ok := st.Nodes[s.GetNode()]
	switch {
	case !ok:
		return "the node left the cluster; start its agent again"
	case n.Value.GetIncarnation() != s.GetIncarnation():
		return "the node restarted"
	}
	o := st.Observed[store.NodeOf{Of: p.GetDeployment(), Node: s.GetNode()}].Value
	// A plan that was loaded beside another has just taken its place.
	if beside := st.Observed[store.NodeOf{Of: store.Observing(p.GetDeployment(), true), Node: s.GetNode()}].Value; p.GetRelieves() != 0 && beside.GetEpoch() == p.GetEpoch() {
		o = beside
	}
	if o.GetDeploymentId() != p.GetDeploymentId() || o.GetEpoch() != p.GetEpoch() || o.GetIncarnation() != s.GetIncarnation() {
		return "it has not begun to load"
	}
	switch o.GetState() {
	case pb.Observed_READY:
		return ""
	case pb.Observed_LOADING:
		if o.GetCopy() != nil {
			return copying(o.GetCopy())
		}
		return fmt.Sprintf("loading, %s of %s", bytesText(o.GetLoadedBytes()), bytesText(o.GetTotalBytes()))
	case pb.Observed_FAILED:
		return "failed: " + short(o.GetMessage(), maxMessage)
	}
	return "it freed its memory"
}

func bytesText(n uint64) string { return placement.Bytes(n & (1<<63 - 1)).String() }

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
	d.Weights, d.Replaced = loadedVersion(s), len(s.Replacements) > 0
	d.ByCost = !slices.ContainsFunc(store.Seats(s.Plan), func(seat store.Seat) bool { return !admitsByCost(st, seat.GetNode()) })
	for _, n := range s.Loading {
		d.Loading = append(d.Loading, int(n))
	}
	g, err := c.deployedGraph(st, s.Plan, s.Spec.GetModel())
	d.Graph = g
	return d, err
}
