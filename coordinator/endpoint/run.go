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

	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/internal/event"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// run is what is remembered of a picture of a client: whatever plans it flew on, it is
// the same run. Its fields are guarded by Server.mu.
type run struct {
	client, deployment, name string

	history numerics.History
	absent  absentees
	weights weightsPin
	loras   []string // ids of those that its forwards have named
	used    time.Time
	plan    *pb.Plan // of the newest answer
	active  int      // calls
	handles int      // of gRPC's clients, who end the run themselves
	owner   *owner   // that a run without a name keeps to; nil: the deployment's
}

func (f *Forward) run() string { return f.Deployment + " " + f.key() }

// use finds or begins a forward's run and keeps it until release. The one that was idle
// longest makes way.
func (s *Server) use(f *Forward) (release func(), err error) {
	s.mu.Lock()
	r := s.runs[f.run()]
	var old *run
	if r == nil {
		if len(s.runs) >= s.cfg.MaxRuns {
			if old = s.idlest(); old == nil {
				s.mu.Unlock()
				return nil, &FullError{len(s.runs)}
			}
			delete(s.runs, old.key())
		}
		r = &run{client: f.Client, deployment: f.Deployment, name: f.Run, absent: absentees{}}
		s.runs[f.run()] = r
		s.cfg.Events.Emit(event.RunBegan{Deployment: f.Deployment, Run: f.Run})
	}
	for _, id := range f.LoRAs {
		if !slices.Contains(r.loras, id) {
			r.loras = append(r.loras, id)
		}
	}
	r.active++
	r.used = time.Now()
	s.mu.Unlock()
	if old != nil {
		s.forget(old, "it was evicted for other runs")
	}
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		r.active--
		r.used = time.Now()
	}, nil
}

func (r *run) key() string { return r.deployment + " " + r.client + "/" + r.name }

// idlest is the run without calls that was used longest ago.
func (s *Server) idlest() (old *run) {
	for _, r := range s.runs {
		if r.active == 0 && r.handles == 0 && (old == nil || r.used.Before(old.used)) {
			old = r
		}
	}
	return old
}

// forget has a deployment's owner forget a run that is in no list any more.
func (s *Server) forget(r *run, why string) {
	s.mu.Lock()
	o := cmp.Or(r.owner, s.owners[r.deployment])
	s.mu.Unlock()
	if o != nil {
		done := make(chan struct{})
		if o.do(func() { o.endRun(r.client + "/" + r.name); close(done) }) {
			select {
			case <-done:
			case <-o.over:
			}
		}
	}
	s.cfg.Events.Emit(event.RunEnded{Deployment: r.deployment, Run: r.name, Why: why})
}

// answered is the sentence about a run's numerics after an answer. The first one on
// another plan counts as repeated, whether the old plan was tried or not; the first one
// without a member says so.
func (s *Server) answered(f *Forward, a *Answer) string {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.runs[f.run()]
	if r == nil { // ended meanwhile
		return a.Plan.GetNumerics()
	}
	if r.plan != nil && r.plan.GetEpoch() != a.Plan.GetEpoch() {
		a.Attempts = max(a.Attempts, 2)
	}
	r.plan = a.Plan
	r.absent.reportChanges(a)
	return r.history.Answered(numerics.Answer{Step: f.Step, Branch: f.Branch, Plan: a.Plan, Pipeline: a.Pipeline, Stages: a.Stages})
}

// Begun says whether a client's run has had an answer.
func (s *Server) Begun(client, deployment, name string) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	r := s.runs[(&Forward{Client: client, Deployment: deployment, Run: name}).run()]
	return r != nil && r.history.Begun()
}

// End ends a client's run of a name, on all deployments; false if there is none.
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
		s.forget(r, "")
	}
	return len(over) > 0
}

// expire ends runs that nobody has used for long.
func (s *Server) expire(now time.Time) {
	s.mu.Lock()
	var old []*run
	for key, r := range s.runs {
		if r.active == 0 && now.Sub(r.used) > s.cfg.RunIdle {
			delete(s.runs, key)
			old = append(old, r)
		}
	}
	for id, b := range s.begun {
		if r := s.runs[b.run()]; r == nil {
			delete(s.begun, id)
		}
	}
	s.mu.Unlock()
	for _, r := range old {
		s.log.Info("run expired", "run", r.name, "deployment", r.deployment)
		s.forget(r, fmt.Sprintf("it was not used for %s", s.cfg.RunIdle))
	}
}

// statistics are what the stages of a plan counted, in order; those that do not answer
// are left out.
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

// words are those of a request in one text.
func words(dims map[string]int64) string {
	var text []byte
	for _, w := range slices.Sorted(maps.Keys(dims)) {
		text = fmt.Appendf(text, "%s=%d ", w, dims[w])
	}
	return string(text)
}
