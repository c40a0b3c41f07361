// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/internal/activity"
	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// run is the state of one image or video of a client. It outlives the plans that compute it.
// Server.mu guards its fields.
type run struct {
	client, deployment, name string

	history numerics.History
	absent  absentees
	weights weightsPin
	loras   []string // ids of the LoRAs that its forwards have named
	used    time.Time
	lastUse uint64   // Server.uses at the last use; it orders runs whose times are equal
	plan    *pb.Plan // of the newest answer
	active  int      // number of calls in progress
	handles int      // number of BeginRun calls of clients without an EndRun
	relayed []string // ids in Server.grpcRuns of the recorded graphs from other coordinators, oldest first
	owner   *owner   // set for a pinned run; nil means the deployment's current owner
}

// serverKey returns the run's key in Server.runs.
func (f *Forward) serverKey() string { return f.Deployment + " " + f.runKey() }

// acquireRun finds or creates a forward's run and protects it from eviction until release is
// called. At MaxRuns, it evicts the least recently used idle run.
func (s *Server) acquireRun(f *Forward) (release func(), err error) {
	s.mu.Lock()
	r := s.runs[f.serverKey()]
	var old *run
	if r == nil {
		if len(s.runs) >= s.cfg.MaxRuns {
			if old = s.oldestIdleRun(); old == nil {
				s.mu.Unlock()
				return nil, &FullError{len(s.runs)}
			}
			delete(s.runs, old.key())
		}
		r = &run{client: f.Client, deployment: f.Deployment, name: f.Run, absent: absentees{}}
		s.runs[f.serverKey()] = r
		s.cfg.Events.Emit(event.RunBegan{Deployment: f.Deployment, Run: f.Run})
	}
	for _, id := range f.LoRAs {
		if !slices.Contains(r.loras, id) {
			r.loras = append(r.loras, id)
		}
	}
	r.active++
	s.markUsed(r)
	s.mu.Unlock()
	if old != nil {
		s.endAtOwner(old, "it was evicted for other runs")
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		r.active--
		s.markUsed(r)
	}, nil
}

// markUsed makes r the most recently used run. It needs s.mu.
func (s *Server) markUsed(r *run) {
	s.uses++
	r.used, r.lastUse = time.Now(), s.uses
}

func (r *run) key() string { return r.deployment + " " + r.client + "/" + r.name }

// oldestIdleRun returns the least recently used run without calls or handles, or nil. It needs
// s.mu.
func (s *Server) oldestIdleRun() (old *run) {
	for _, r := range s.runs {
		if r.active == 0 && r.handles == 0 && (old == nil || r.lastUse < old.lastUse) {
			old = r
		}
	}
	return old
}

// endAtOwner ends a run at its owner and emits RunEnded. The run must already be deleted from
// s.runs.
func (s *Server) endAtOwner(r *run, why string) {
	s.mu.Lock()
	o := cmp.Or(r.owner, s.owners[r.deployment])
	s.mu.Unlock()
	if o != nil {
		done := make(chan struct{})
		if o.post(func() { o.endRun(r.client + "/" + r.name); close(done) }) {
			select {
			case <-done:
			case <-o.closed:
			}
		}
	}
	s.activity.End(activity.Key{Deployment: r.deployment, Client: r.client, Name: r.name})
	s.cfg.Events.Emit(event.RunEnded{Deployment: r.deployment, Run: r.name, Why: why})
}

// recordAnswer adds an answer to its run's history and returns the description of the run's
// numerics. The first answer from another plan counts as a retry, even if the old plan was not
// tried. The first answer without a member reports that in its Delay.
func (s *Server) recordAnswer(f *Forward, a *Answer) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.runs[f.serverKey()]
	if r == nil { // ended meanwhile
		return a.Plan.GetNumerics()
	}
	if r.plan != nil && r.plan.GetEpoch() != a.Plan.GetEpoch() {
		a.followsNewSpec = a.Attempts == 1 && r.plan.GetGeneration() != a.Plan.GetGeneration()
		a.Attempts = max(a.Attempts, 2)
	}
	r.plan = a.Plan
	r.absent.reportChanges(a)
	return r.history.Answered(numerics.Answer{Step: f.Step, Branch: f.Branch, Plan: a.Plan, Pipeline: a.Pipeline, Stages: a.Stages})
}

// Begun reports whether a client's run has had an answer.
func (s *Server) Begun(client, deployment, name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.runs[(&Forward{Client: client, Deployment: deployment, Run: name}).serverKey()]
	return r != nil && r.history.Begun()
}

// End ends a client's run with this name on all deployments. It returns false if there is none.
func (s *Server) End(client, name string) bool {
	s.mu.Lock()
	var over []*run
	for key, r := range s.runs {
		if r.client == client && r.name == name {
			delete(s.runs, key)
			over = append(over, r)
		}
	}
	s.mu.Unlock()
	for _, r := range over {
		s.endAtOwner(r, "")
	}
	return len(over) > 0
}

// expire ends the runs that have been idle for longer than RunIdle.
func (s *Server) expire(now time.Time) {
	s.mu.Lock()
	var old []*run
	for key, r := range s.runs {
		if r.active == 0 && now.Sub(r.used) > s.cfg.RunIdle {
			delete(s.runs, key)
			old = append(old, r)
		}
	}
	for id, b := range s.grpcRuns {
		if r := s.runs[b.serverKey()]; r == nil {
			delete(s.grpcRuns, id)
		}
	}
	s.mu.Unlock()
	for _, r := range old {
		s.log.Info("run expired", "run", r.name, "deployment", r.deployment)
		s.endAtOwner(r, fmt.Sprintf("it was not used for %s", s.cfg.RunIdle))
	}
}

// statistics returns the counters of a plan's stages, in order. It omits unreachable stages.
func (s *Server) statistics(ctx context.Context, p *pb.Plan, run string) []*pb.StageStats {
	all := make([]*pb.StageStats, len(p.GetStages()))
	var wg sync.WaitGroup
	for i, st := range p.GetStages() {
		wg.Go(func() {
			of, err := s.wire.stats(ctx, st, p.DeploymentId)
			if err != nil {
				return // the stage is lost; its memory went with it
			}
			for _, one := range of {
				if int(one.Stage) == i {
					one.Run, all[i] = run, one
				}
			}
		})
	}
	wg.Wait()
	return slices.DeleteFunc(all, func(s *pb.StageStats) bool { return s == nil })
}

// formatDims formats a request's dimensions, sorted by name.
func formatDims(dims map[string]int64) string {
	var text []byte
	for _, w := range slices.Sorted(maps.Keys(dims)) {
		text = fmt.Appendf(text, "%s=%d ", w, dims[w])
	}
	return string(text)
}
