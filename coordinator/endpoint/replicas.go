// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/runcore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// ReplicaName returns the name by which forwards are bound to a stage's pipeline. It is the node's name,
// followed by the device's if the stage is a further replica on that node.
func ReplicaName(s *pb.Stage) string {
	if s.GetReportedAs() != "" {
		return s.GetNodeName() + "/" + s.GetDevice()
	}
	return s.GetNodeName()
}

// amend follows a change of the on-demand replicas within the newest epoch. Pipelines that stay the
// same keep their sessions and forwards.
func (o *owner) amend(d Deployment) {
	all, err := newPipelines(o, d)
	if err != nil {
		o.server.log.Warn("cannot use the deployment's replicas", "deployment", o.name, "error", err)
		return
	}
	for _, old := range o.newest {
		if i := slices.IndexFunc(all, old.isSameAs); i >= 0 {
			all[i] = old
			continue
		}
		o.step(runcore.Retire{Epoch: old.Plan.Epoch, Pipeline: old.number})
		delete(o.plans, pipelineID{old.Plan.Epoch, old.number})
	}
	o.newest, o.amendment = all, d.Plan.Amendment
	for _, p := range all {
		o.plans[pipelineID{d.Plan.Epoch, p.number}] = p
	}
}

// isSameAs reports whether two pipelines of an epoch are served by the same loaded stages.
func (p *pipeline) isSameAs(q *pipeline) bool {
	if !p.isOnDemand() || !q.isOnDemand() {
		return p.number == q.number && p.isOnDemand() == q.isOnDemand()
	}
	return p.first == q.first && slices.EqualFunc(p.stages, q.stages, func(a, b *pb.Stage) bool { return proto.Equal(a, b) })
}

func (p *pipeline) isOnDemand() bool { return p.stages[0].OnDemand }

// announceLoading tells the core the nodes of the newest plan's pipelines that it does not know yet.
func (o *owner) announceLoading() {
	var nodes []string
	for _, p := range o.newest {
		if !p.loaded {
			for _, s := range p.stages {
				nodes = append(nodes, ReplicaName(s))
			}
		}
	}
	if !slices.Equal(nodes, o.loading) {
		o.loading = nodes
		o.step(runcore.Loading{Nodes: nodes})
	}
}

// measure tells the core how long a pipeline was busy with an answered attempt, including transfers.
// The time is divided by the output's size, because the forwards of a deployment differ in size.
func (o *owner) measure(p *pipeline, f *attempt) {
	now, began := time.Now(), f.sentAt
	if p.lastAnswerAt.After(began) {
		began = p.lastAnswerAt
	}
	p.lastAnswerAt = now
	if !f.isMeasured { // an attempt may answer several calls
		f.isMeasured = true
		p.busy += now.Sub(began)
		o.sizes = append(o.sizes[max(0, len(o.sizes)+1-sizeWindow):], f.bytes)
		o.step(runcore.Measured{Epoch: p.Plan.Epoch, Pipeline: p.number, Cost: now.Sub(began).Seconds() / float64(max(f.bytes, 1))})
	}
}

// sizeWindow is the number of a deployment's latest forwards that give their mean size.
const sizeWindow = 16

// PipelineTimes has the measured times of one pipeline, including transfers.
type PipelineTimes struct {
	ForwardSeconds float64 // expected for a forward of the recent mean size; 0 if unknown
	BusySeconds    float64 // of all forwards that it has answered
}

// MeasuredTimes returns the times by which forwards are divided between a plan's pipelines, by their
// numbers. It is empty unless this coordinator has driven that plan.
func (s *Server) MeasuredTimes(plan *pb.Plan) map[int]PipelineTimes {
	s.mu.Lock()
	o := s.owners[plan.GetDeployment()]
	s.mu.Unlock()
	result := make(chan map[int]PipelineTimes, 1)
	if o == nil || !o.post(func() { result <- o.measuredTimes(plan) }) {
		return nil
	}
	select {
	case times := <-result:
		return times
	case <-o.closed:
		return nil
	}
}

func (o *owner) measuredTimes(plan *pb.Plan) map[int]PipelineTimes {
	if o.id != plan.DeploymentId || o.epoch() != plan.Epoch || o.amendment != plan.Amendment {
		return nil
	}
	times, meanSize := map[int]PipelineTimes{}, 0.0
	for _, size := range o.sizes {
		meanSize += float64(size) / float64(len(o.sizes))
	}
	for _, p := range o.newest {
		times[p.number] = PipelineTimes{o.core.Cost(plan.Epoch, p.number) * meanSize, p.busy.Seconds()}
	}
	return times
}

// refusal is a graph that an on-demand replica does not accept.
type refusal struct{ program, why string }

// passOnRefused has the core repeat an attempt that an on-demand replica has refused on another pipeline.
func (o *owner) passOnRefused(p *pipeline, f *attempt, why error) {
	p.refusal, f.call.lastErr = &refusal{f.call.forward.programKey(), why.Error()}, why
	o.step(runcore.Failed{Link: p.sessions[0].link, Attempt: f.Attempt, Why: why.Error(), IsRefusal: true})
}

// reportRefusals reports the replicas that have refused the graph of an answered forward. The answer shows
// that the graph is not at fault.
func (o *owner) reportRefusals(answered *Forward) {
	for _, p := range o.newest {
		if p.refusal == nil || p.refusal.program != answered.programKey() || o.server.cfg.Blame == nil {
			continue
		}
		o.server.cfg.Blame(Blame{Node: p.stages[0].Node, Incarnation: p.stages[0].Incarnation, Why: p.refusal.why, Deployment: p.Plan.DeploymentId})
		p.refusal = nil
	}
}
