// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/http"
	"net/url"
	"slices"
	"strconv"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/coordinator/runcore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Headers that bind a forward to a replica.
const (
	headerReplica     = "Distorch-Replica"
	headerReplicaOnly = "Distorch-Replica-Only"
)

// Limits of a demand.
const (
	maxReady    = 256
	maxExpected = 1 << 24
)

// replicator is the part of Control that adds replicas on demand.
type replicator interface {
	Replicas(ctx context.Context, deployment string, demand *pb.Demand) (*pb.DeploymentStatus, error)
}

// copyReporter is the part of Control that describes background copies.
type copyReporter interface {
	CopyProgress(deployment string) string
}

// pipelineTimer is the part of Forwards that measures replicas.
type pipelineTimer interface {
	MeasuredTimes(plan *pb.Plan) map[int]endpoint.PipelineTimes
}

// readBinding returns the replica that a forward's headers ask for.
func readBinding(h http.Header) (runcore.Binding, error) {
	node, err := url.PathUnescape(h.Get(headerReplica))
	if err != nil || len(node) > maxMetaValue {
		return runcore.Binding{}, fail(CodeBadRequest, "header %s %.40q: give the percent-encoded name of a node", headerReplica, h.Get(headerReplica))
	}
	only := h.Get(headerReplicaOnly)
	if only != "" && (only != "1" || node == "") {
		return runcore.Binding{}, fail(CodeBadRequest, "header %s %.40q: give 1 together with %s, or omit it", headerReplicaOnly, only, headerReplica)
	}
	return runcore.Binding{Node: node, Only: only != ""}, nil
}

// replicaView is one replica of a deployment. Compute and Transfer are forecasts for one forward.
type replicaView struct {
	Name     string   `json:"name"`
	Nodes    []string `json:"nodes"`
	Class    string   `json:"numerics_class"`
	Compute  float64  `json:"compute_seconds"` // of its slowest stage
	Transfer float64  `json:"transfer_seconds"`
	Measured float64  `json:"measured_seconds,omitempty"`
	Busy     float64  `json:"busy_seconds,omitempty"`
	Ready    bool     `json:"ready"`
	OnDemand bool     `json:"on_demand"`
}

// newReplicaViews returns the replicas of a deployment. Pipelines with pinned branches count as one.
func newReplicaViews(d *pb.DeploymentStatus, times map[int]endpoint.PipelineTimes) []replicaView {
	views, stages := []replicaView{}, d.GetPlan().GetStages()
	for i, s := range stages {
		class, branches := numerics.Class(d.Plan, int(s.Pipeline), nil)
		if i == 0 || s.Pipeline != stages[i-1].Pipeline && branches == 0 {
			views = append(views, replicaView{Name: endpoint.ReplicaName(s), Class: class, Ready: d.Ready, OnDemand: s.OnDemand})
		}
		v, f := &views[len(views)-1], s.GetForecast()
		v.Ready = v.Ready && !slices.Contains(d.Loading, s.Pipeline)
		v.Compute = max(v.Compute, (f.GetComputeSeconds()+f.GetExpandSeconds()+f.GetStallSeconds())/float64(max(branches, 1)))
		v.Transfer = max(v.Transfer, 2*f.GetHopSeconds())
		t := times[int(s.Pipeline)]
		v.Measured, v.Busy = max(v.Measured, t.ForwardSeconds/float64(max(branches, 1))), max(v.Busy, t.BusySeconds)
		v.addNode(s.NodeName)
		for _, m := range s.Members {
			v.addNode(m.NodeName)
		}
	}
	return views
}

func (v *replicaView) addNode(name string) {
	if !slices.Contains(v.Nodes, name) {
		v.Nodes = append(v.Nodes, name)
	}
}

// demandBody is a client's independent work for a deployment.
type demandBody struct {
	Ready    uint32 `json:"ready"`
	Expected uint32 `json:"expected"`
	AnyClass bool   `json:"any_class"`
}

func (b demandBody) proto() *pb.Demand {
	return &pb.Demand{Ready: min(b.Ready, maxReady), Expected: min(b.Expected, maxExpected), AnyClass: b.AnyClass}
}

// readDemand returns the demand in a URL's query, or nil.
func readDemand(q url.Values) (*pb.Demand, error) {
	if !q.Has("ready") {
		return nil, nil
	}
	ready, readyErr := strconv.ParseUint(q.Get("ready"), 10, 32)
	expected, expectedErr := strconv.ParseUint(q.Get("expected"), 10, 32)
	if readyErr != nil || expectedErr != nil {
		return nil, fail(CodeBadRequest, "ready=%.20s and expected=%.20s: give two whole numbers, or omit both", q.Get("ready"), q.Get("expected"))
	}
	return demandBody{uint32(ready), uint32(expected), q.Get("any_class") == "true"}.proto(), nil
}

// replicas answers with a deployment's replicas. A POST first records the client's demand.
func (s *Server) replicas(w http.ResponseWriter, r *http.Request, _ Client) error {
	var demand *pb.Demand
	if r.Method == http.MethodPost {
		var b demandBody
		if err := s.readJSON(w, r, "a demand for replicas", &b); err != nil {
			return err
		}
		demand = b.proto()
	}
	d, err := s.cfg.Control.Replicas(r.Context(), r.PathValue("name"), demand)
	if err != nil {
		return err
	}
	times := s.cfg.Forwards.MeasuredTimes(d.GetPlan())
	answer := map[string]any{"replicas": newReplicaViews(d, times), "copy_progress": s.cfg.Control.CopyProgress(r.PathValue("name"))}
	writeJSON(w, http.StatusOK, answer)
	return nil
}

// replicaClass returns the numerics class of the pipeline that computed an answer.
func replicaClass(a *endpoint.Answer) string {
	class, _ := numerics.Class(a.Plan, a.Pipeline, a.Stages)
	return class
}
