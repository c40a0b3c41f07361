// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package planning connects package advisor with a running cluster. It reads the cluster's rates and models, and
// bounds the processor time that questions may take from the coordinator.
//
// Package web imports it.
package planning

import (
	"cmp"
	"context"
	"encoding/json"
	"path"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/cluster"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/advisor"
	"github.com/distorch/distorch/placement/planner/header"
	"github.com/distorch/distorch/placement/planner/workflow"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// MaxAdmitted bounds the questions that are being read, waiting or being answered.
const MaxAdmitted = 10

// timeout bounds a question's waiting and planning together.
const timeout = time.Minute

// Control is the part of the coordinator's API that this package reads.
type Control interface {
	ListNodes(context.Context, *pb.ListNodesRequest) (*pb.ListNodesResponse, error)
	ListModels(context.Context, *pb.ListModelsRequest) (*pb.ListModelsResponse, error)
	Status(context.Context, *pb.StatusRequest) (*pb.StatusResponse, error)
}

// Service answers questions one at a time, so that they take at most one core. Its errors have gRPC status codes.
type Service struct {
	control   Control
	admitted  chan struct{}
	running   chan struct{}
	catalogue func() (*advisor.Catalogue, error)
}

// New returns a service for a cluster.
func New(control Control) *Service {
	return &Service{control, make(chan struct{}, MaxAdmitted), make(chan struct{}, 1), sync.OnceValues(advisor.NewCatalogue)}
}

// Catalogue returns the catalogue, which the first call computes. Callers must not change it.
func (s *Service) Catalogue() (*advisor.Catalogue, error) { return s.catalogue() }

// Answer admits a question, gets its JSON form from read, and answers it. The search ends soon after ctx does.
func (s *Service) Answer(ctx context.Context, read func() ([]byte, error)) (*advisor.Answer, error) {
	select {
	case s.admitted <- struct{}{}:
		defer func() { <-s.admitted }()
	default:
		return nil, status.Errorf(codes.ResourceExhausted, "the coordinator already has %d questions to plan; ask again in a moment", MaxAdmitted)
	}
	text, err := read()
	if err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, timeout,
		status.Errorf(codes.DeadlineExceeded, "planning took over %.0f s; ask about fewer machines, or run distorch plan", timeout.Seconds()))
	defer cancel()
	select {
	case s.running <- struct{}{}:
		defer func() { <-s.running }()
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	q, err := advisor.ParseQuestion(text)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	a, err := s.advisorFor(ctx, q)
	if err != nil {
		return nil, err
	}
	answer, err := a.Answer(q)
	if err != nil {
		return nil, cmp.Or(context.Cause(ctx), status.Error(codes.InvalidArgument, err.Error()))
	}
	return answer, nil
}

// CompareFile returns the comparison with ComfyUI alone on the named node, for the usual request of a file that runs as
// a recorded model. It returns nil if the model's sizes are not known, if it does not fit, or if no node has a GPU.
func (s *Service) CompareFile(ctx context.Context, name string, h *pb.FileHeaderResponse, node string) (*workflow.Comparison, error) {
	shapes := map[string]tensor.Shape{}
	for _, t := range h.GetTensors() {
		shapes[t.GetName()] = t.GetShape()
	}
	model := planner.DetectUNet(path.Base(name), shapes)
	if model == nil {
		return nil, nil
	}
	usual := model.Usual()
	q := advisor.Question{Live: true, ComfyUI: node, Model: model.Name, Steps: usual.Steps, Guidance: &usual.Guidance}
	answer, err := s.Answer(ctx, func() ([]byte, error) { return json.Marshal(q) })
	if err != nil {
		return nil, err
	}
	return answer.Comparison, nil
}

// advisorFor reads the parts of the cluster that a question refers to.
func (s *Service) advisorFor(ctx context.Context, q advisor.Question) (a advisor.Advisor, err error) {
	a = advisor.Advisor{Tables: reconcile.Tables, GPUTables: reconcile.GPUTables, Canceled: ctx.Err}
	if q.Live {
		if a.Live, err = s.inventory(ctx); err != nil {
			return a, err
		}
	}
	if q.ClusterModel != "" && q.Checkpoint == nil {
		a.ClusterModel, err = s.findModel(ctx, q.ClusterModel)
	}
	return a, err
}

// inventory returns the nodes with the memory that they have without any deployment.
func (s *Service) inventory(ctx context.Context) (*cluster.Cluster, error) {
	nodes, err := s.control.ListNodes(ctx, &pb.ListNodesRequest{})
	if err != nil {
		return nil, err
	}
	return new(coordinator.Inventory(nodes.GetNodes())), nil
}

func (s *Service) findModel(ctx context.Context, id string) (*header.Model, error) {
	all, err := s.control.ListModels(ctx, &pb.ListModelsRequest{GraphOf: id})
	if err != nil {
		return nil, err
	}
	for _, m := range all.GetModels() {
		if m.GetRecord().GetId() == id && m.GetBlocks() > 0 {
			model, err := coordinator.PlannerModel(m.GetRecord())
			if err != nil {
				return nil, status.Error(codes.InvalidArgument, err.Error())
			}
			return model, nil
		}
	}
	return nil, status.Errorf(codes.InvalidArgument, "the cluster has no diffusion model with the id %.80q; choose another model", id)
}

// Start is the cluster as a question, and its models.
type Start struct {
	Question advisor.Question      `json:"question"`
	Models   []advisor.ModelChoice `json:"models"`
}

// Start returns a question about the cluster. Model and request are those of the named deployment, or of the first
// deployment if the name is empty.
func (s *Service) Start(ctx context.Context, deployment string) (*Start, error) {
	nodes, err := s.inventory(ctx)
	if err != nil {
		return nil, err
	}
	models, err := s.control.ListModels(ctx, &pb.ListModelsRequest{})
	if err != nil {
		return nil, err
	}
	deployed, err := s.listDeployments(ctx, deployment)
	if err != nil {
		return nil, err
	}
	out := &Start{Question: advisor.Question{Live: true, Machines: advisor.Machines(*nodes)}, Models: []advisor.ModelChoice{}}
	if i := slices.IndexFunc(nodes.Nodes, func(n placement.Node) bool { return n.HasClient }); i >= 0 {
		out.Question.ComfyUI = nodes.Nodes[i].Label()
	}
	for _, m := range models.GetModels() {
		r := m.GetRecord()
		if params, err := specs.Params(r); err == nil && m.GetBlocks() > 0 && params.Arch() != taehv.Name {
			out.Models = append(out.Models, advisor.DescribeModel(r.GetId(), header.ShortName(r.GetName()), &header.Model{Path: r.GetName(), Params: params}))
		}
	}
	for _, d := range deployed {
		if spec := d.GetSpec(); spec.GetRecorded() == nil && slices.ContainsFunc(out.Models, func(m advisor.ModelChoice) bool { return m.ID == spec.GetModel() }) {
			setRequest(&out.Question, spec)
			return out, nil
		}
	}
	if len(out.Models) > 0 {
		out.Question.ClusterModel = out.Models[0].ID
	}
	return out, nil
}

// listDeployments returns the named deployment, or all if the name is empty. It does not request the status by
// name, because that starts a search for a faster plan outside this service's limit.
func (s *Service) listDeployments(ctx context.Context, name string) ([]*pb.DeploymentStatus, error) {
	res, err := s.control.Status(ctx, &pb.StatusRequest{})
	if err != nil || name == "" {
		return res.GetDeployments(), err
	}
	for _, d := range res.GetDeployments() {
		if d.GetSpec().GetName() == name {
			return []*pb.DeploymentStatus{d}, nil
		}
	}
	return nil, status.Errorf(codes.NotFound, "there is no deployment %.80q; `distorch deployments` lists the names", name)
}

// setRequest gives a question the model and the request of a deployment. An exact deployment has no precision in its
// spec. The question then has that of a new loader, as the verdict of `distorch plan` does.
func setRequest(q *advisor.Question, spec *pb.DeploymentSpec) {
	dims := spec.GetWorkload().GetDims()
	q.ClusterModel, q.Format, q.Precision = spec.GetModel(), spec.GetStorage(), spec.GetPrecision()
	q.Width, q.Height, q.Frames, q.TextTokens = dims["width"], dims["height"], dims["frames"], dims["text_tokens"]
	if kind := placement.ObjectiveKind(spec.GetObjective()); kind == placement.ObjectivePair || kind == placement.ObjectiveLatency {
		q.Guidance = new(kind == placement.ObjectivePair)
	}
	if dims[causal.Window] > 0 {
		q.Stream, q.Sink, q.Window, q.Guidance = true, new(dims[causal.Sink]), dims[causal.Window], nil
	}
}
