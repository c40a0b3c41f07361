// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"fmt"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator/internal/fileversion"
	"github.com/distorch/distorch/coordinator/internal/sizing"
)

// Admit returns nil if the deployment has memory for a request. A request that is too large
// gives a *graph.DimError.
func (d Deployment) Admit(request map[string]int64) error {
	return sizing.Model{Graph: d.Graph, DType: d.Plan.GetDtype()}.Admit(d.Plan.GetWorkload().GetDims(), request)
}

// OpenRun is a run that uses a deployment.
type OpenRun struct{ Client, Deployment, Name string }

// runTimeout is how long a run without a request still counts as using its deployment. A client
// that crashed does not end its run.
const runTimeout = 20 * time.Second

// isOpen needs Server.mu.
func (r *run) isOpen() bool { return r.active > 0 || time.Since(r.used) < runTimeout }

// OpenRuns returns the runs that use any of these deployments.
func (s *Server) OpenRuns(deployments []string) (open []OpenRun) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range s.runs {
		if slices.Contains(deployments, r.deployment) && r.isOpen() {
			open = append(open, OpenRun{r.client, r.deployment, r.name})
		}
	}
	return open
}

// LoRAsInUse returns the ids of the LoRAs that open runs on a deployment have named.
func (s *Server) LoRAsInUse(deployment string) (ids []string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range s.runs {
		if r.deployment == deployment && r.isOpen() {
			ids = append(ids, r.loras...)
		}
	}
	return ids
}

// Begin opens a run before its first forward, or marks an open one as used.
func (s *Server) Begin(r OpenRun) error {
	release, err := s.acquireRun(&Forward{Client: r.Client, Deployment: r.Deployment, Run: r.Name})
	if err == nil {
		release()
	}
	return err
}

// weightsPin holds a run to the weights of its first answer.
type weightsPin struct {
	version fileversion.Version
	begun   map[uint32]bool // branches that have had an answer
}

// accept reports whether an answer comes from the run's weights. A branch that is at its first
// step again begins again, because a client may use the name of a run for its next image.
func (p *weightsPin) accept(f *Forward, weights fileversion.Version) bool {
	if p.begun == nil || f.Step == 0 && p.begun[f.Branch] {
		*p = weightsPin{version: weights, begun: map[uint32]bool{}}
	}
	p.begun[f.Branch] = true
	return !p.version.Differs(weights)
}

// checkWeights returns an *InputError if an answer comes from other weights than the run's first.
func (s *Server) checkWeights(f *Forward, a *Answer) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if r := s.runs[f.serverKey()]; r == nil || r.weights.accept(f, a.weights) {
		return nil
	}
	return &InputError{fmt.Errorf("the file %s was replaced during this run, and deployment %s has loaded the new one; start the run again", a.Plan.GetModelName(), f.Deployment)}
}

// InUse reports whether a client of this endpoint is in the middle of a run on a deployment. A run
// that its client has not ended counts as abandoned after timeout without a request.
func (s *Server) InUse(deployment string, timeout time.Duration) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, r := range s.runs {
		if r.deployment == deployment && (r.active > 0 || time.Since(r.used) < timeout) {
			return true
		}
	}
	return s.pending[deployment] > 0
}
