// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package deployments

import (
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/rebalance"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/report"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// Kind is the kind of this package's live objects. Their ids are the deployments' names.
const Kind = "deployment"

const (
	// upgradeBudget bounds the time in which new searches for one deployment's upgrades start.
	upgradeBudget = 2 * time.Second
	// pauseFactor is the pause after a search, as a multiple of its duration. It limits searches to
	// a quarter of a core.
	pauseFactor = 3
	// refreshInterval is the shortest time between two reviews of one plan. Nodes rewrite their
	// records during runs, and each write changes the inputs.
	refreshInterval = 5 * time.Second
	// retryInterval is the time after which a failed read of the cluster is repeated.
	retryInterval = 5 * time.Second
)

// Cluster is the coordinator.
type Cluster interface {
	Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error)
	State(context.Context) (*store.State, <-chan struct{}, error)
	Changed() <-chan struct{}
	PlanningInputs(*store.State) reconcile.Snapshot
	LastUsed(st *store.State, deployment string) int64
}

// findings are the results of the searches for one plan. The zero value means that none has run.
type findings struct {
	plan       *placement.Plan // the running plan by the current measurements; may be nil
	faster     *pb.FasterPlan
	gains      []report.Gain
	isCutShort bool // some upgrades were not tried
	isComplete bool // gains were searched for too

	inputs string // rebalance.InputsVersion of the searched state
	at     time.Time
}

// Publisher publishes the deployments. Its findings are kept while nobody watches.
type Publisher struct {
	cluster Cluster
	log     *slog.Logger
	// search finds the details of a ready deployment, and calls save with each partial result.
	search func(ctx context.Context, st *store.State, d *pb.DeploymentStatus, save func(findings))

	searching chan struct{} // full during a search, which may outlast its watcher
	mu        sync.Mutex
	found     map[string]findings // by planKey
}

// NewPublisher returns a publisher that does no work until Run is called.
func NewPublisher(cluster Cluster, log *slog.Logger) *Publisher {
	p := &Publisher{cluster: cluster, log: log, searching: make(chan struct{}, 1), found: map[string]findings{}}
	p.search = p.runPlanner
	return p
}

// reading is the cluster at one moment.
type reading struct {
	state       *store.State
	deployments []*pb.DeploymentStatus
}

// Run is a live.Source. The records are published without waiting for any search.
func (p *Publisher) Run(ctx context.Context, publish live.Publish) {
	var mu sync.Mutex // guards latest, and keeps publications in order
	var latest reading
	refresh := func(next *reading) {
		mu.Lock()
		defer mu.Unlock()
		if next != nil {
			latest = *next
		}
		objects := p.describeAll(latest)
		publish(Kind, live.Objects(objects))
		publish(OverviewKind, map[string]any{OverviewKind: overviewOf(objects)})
	}
	due := make(chan reading, 1)
	var wg sync.WaitGroup
	defer wg.Wait()
	defer close(due)
	wg.Go(func() {
		for r := range due {
			p.searchOutdated(ctx, r, due, func() { refresh(nil) })
		}
	})
	live.Follow(ctx, p.cluster.Changed, retryInterval, func() {
		r, err := p.read(ctx)
		if err != nil {
			p.log.Debug("cannot read the deployments for the dashboard", "error", err)
			return
		}
		refresh(&r)
		select {
		case <-due: // replaced by the newer reading
		default:
		}
		due <- r
	})
}

func (p *Publisher) read(ctx context.Context) (reading, error) {
	status, err := p.cluster.Status(ctx, &pb.StatusRequest{})
	if err != nil {
		return reading{}, err
	}
	st, _, err := p.cluster.State(ctx)
	return reading{st, status.GetDeployments()}, err
}

func planKey(d *pb.DeploymentStatus) string {
	return fmt.Sprint(d.GetSpec().GetName(), "/", d.GetPlan().GetDeploymentId(), "/", d.GetPlan().GetEpoch())
}

// describeAll returns the live objects, and drops the findings of plans that are gone.
func (p *Publisher) describeAll(r reading) map[string]*Deployment {
	p.mu.Lock()
	current := map[string]findings{}
	for _, d := range r.deployments {
		if f, ok := p.found[planKey(d)]; ok {
			current[planKey(d)] = f
		}
	}
	p.found = maps.Clone(current)
	p.mu.Unlock()
	objects := map[string]*Deployment{}
	for _, d := range r.deployments {
		name, found := d.GetSpec().GetName(), current[planKey(d)]
		if r.state.Nexts[name].Value != nil { // this reports its loading progress, without a search
			found.faster = rebalance.DescribeFaster(p.cluster.PlanningInputs, r.state, d)
		}
		objects[name] = describe(r.state, d, found)
	}
	linkParts(objects, r.deployments, func(name string) int64 { return p.cluster.LastUsed(r.state, name) })
	return objects
}

// searchOutdated searches for the ready deployments whose findings are missing or outdated, the oldest
// first. It returns early when a newer reading is due.
func (p *Publisher) searchOutdated(ctx context.Context, r reading, due <-chan reading, onChange func()) {
	inputs := rebalance.InputsVersion(r.state)
	p.mu.Lock()
	known := maps.Clone(p.found)
	p.mu.Unlock()
	outdated := slices.DeleteFunc(slices.Clone(r.deployments), func(d *pb.DeploymentStatus) bool {
		f := known[planKey(d)]
		return !d.GetReady() || f.isComplete && (f.inputs == inputs || time.Since(f.at) < refreshInterval)
	})
	slices.SortStableFunc(outdated, func(a, b *pb.DeploymentStatus) int { return known[planKey(a)].at.Compare(known[planKey(b)].at) })
	for i, d := range outdated {
		if ctx.Err() != nil || i > 0 && len(due) > 0 {
			return
		}
		start, before := time.Now(), known[planKey(d)]
		p.searchUntilCancelled(ctx, r.state, d, func(f findings) {
			if !f.isComplete && before.isComplete {
				return // a refresh replaces the findings at once
			}
			f.inputs, f.at = inputs, time.Now()
			p.mu.Lock()
			p.found[planKey(d)] = f
			p.mu.Unlock()
			if ctx.Err() == nil {
				onChange()
			}
		})
		backoff.Sleep(ctx, pauseFactor*time.Since(start))
	}
}

// searchUntilCancelled runs one search at a time. It returns as soon as ctx ends, so that a shutdown
// does not wait for the planner. The planner cannot be interrupted, and finishes in the background.
func (p *Publisher) searchUntilCancelled(ctx context.Context, st *store.State, d *pb.DeploymentStatus, save func(findings)) {
	select {
	case p.searching <- struct{}{}:
	case <-ctx.Done():
		return
	}
	done := make(chan struct{})
	go func() {
		defer close(done)
		p.search(ctx, st, d, save)
		<-p.searching
	}()
	select {
	case <-done:
	case <-ctx.Done():
	}
}

// runPlanner saves the review of a plan first, and then the slower searches.
func (p *Publisher) runPlanner(ctx context.Context, st *store.State, d *pb.DeploymentStatus, save func(findings)) {
	var f findings
	snapshot := p.cluster.PlanningInputs(st)
	review := reconcile.ReviewPlan(snapshot, d.GetSpec().GetName())
	if review != nil {
		f.plan = review.Plan
	}
	if save(f); ctx.Err() != nil {
		return
	}
	if st.Nexts[d.GetSpec().GetName()].Value == nil {
		f.faster = rebalance.DescribeFaster(p.cluster.PlanningInputs, st, d)
	}
	if f.isCutShort = review == nil; review != nil {
		budget, cancel := context.WithTimeout(ctx, upgradeBudget)
		defer cancel()
		var err error
		panicked := snapshot.Try(d.GetSpec().GetName(), func() { f.gains, err = review.Upgrades(func() bool { return budget.Err() != nil }) })
		if err != nil {
			p.log.Warn("cannot search for upgrades", "deployment", d.GetSpec().GetName(), "error", err)
		}
		f.isCutShort = panicked != nil || err != nil || budget.Err() != nil
	}
	f.isComplete = ctx.Err() == nil
	save(f)
}
