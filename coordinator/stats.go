// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/internal/agents"
	"github.com/distorch/distorch/coordinator/internal/health"
	"github.com/distorch/distorch/coordinator/internal/monitor"
	"github.com/distorch/distorch/coordinator/internal/quarantine"
	"github.com/distorch/distorch/coordinator/numerics"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// statsReader asks agents about their stages, and has unresponsive nodes probed.
type statsReader struct {
	agents  callbacks
	monitor *monitor.Monitor
	log     *slog.Logger
}

// supersededInUse returns the deployments whose previous plan an endpoint still uses on a node,
// because a step ends where it began. An unresponsive node counts as in use until it is
// quarantined.
func (r *statsReader) supersededInUse(ctx context.Context, st *store.State, node string) (names []string) {
	n := st.Nodes[node].Value
	if n == nil {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, statsTimeout) // for all of them
	defer cancel()
	for _, name := range slices.Sorted(maps.Keys(st.Plans)) {
		p := st.Plans[name].Value
		if p.GetRelieves() == 0 || slices.ContainsFunc(store.Seats(p), func(s store.Seat) bool { return s.GetNode() == node }) {
			continue
		}
		res, err := r.agents.Stats(ctx, n.GetAddress(), node, &pb.StageStatsRequest{DeploymentId: p.GetDeploymentId()})
		silent := false
		switch status.Code(err) {
		case codes.Unavailable, codes.DeadlineExceeded:
			r.monitor.Report(health.Report{Node: node})
			silent = quarantine.OfNode(st, node, n.GetIncarnation()) == nil
		}
		if silent || len(res.GetStages()) > 0 {
			names = append(names, name)
		}
	}
	return names
}

// statsTimeout bounds how long a status waits for an agent.
const statsTimeout = 2 * time.Second

// stageStats asks the agents of a plan for the statistics of its stages. Agents that do not answer
// in time are left out.
func (r *statsReader) stageStats(ctx context.Context, p *pb.Plan) []*pb.StageStats {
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
			res, err := r.agents.Stats(ctx, s.GetAddress(), s.GetNode(), &pb.StageStatsRequest{DeploymentId: p.GetDeploymentId()})
			if errors.Is(err, agents.ErrUnconfigured) {
				return
			}
			if err != nil {
				r.log.Info("cannot read stage statistics", "node_id", s.GetNode(), "error", err)
				r.monitor.Report(health.Report{Node: s.GetNode()})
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
