// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"errors"
	"maps"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/modelfiles"
	"github.com/distorch/distorch/coordinator/internal/sizing"
	"github.com/distorch/distorch/coordinator/internal/specs"
	"github.com/distorch/distorch/coordinator/internal/streamer"
	"github.com/distorch/distorch/coordinator/internal/streamhost"
	"github.com/distorch/distorch/model/arch"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/families"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/model/taehv"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/streamplan"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// OpenStream validates and places a stream whose forwards go through ep. The caller authorises the request, and
// must close the stream. If the prompt has no conditioning yet, it must be set before the stream runs. Errors are gRPC's.
func (c *Coordinator) OpenStream(ctx context.Context, ep *endpoint.Server, req *pb.StartStreamRequest) (*streamer.Stream, error) {
	r, err := c.proposer.resolveStream(ctx, proto.CloneOf(req))
	if err != nil {
		return nil, toStatus(err)
	}
	r.Endpoint = ep
	host, err := c.streamHosts.Open(ctx, r)
	if err != nil {
		return nil, toStatus(err)
	}
	return streamer.New(r.Config, host), nil
}

// resolveStream finds a stream's files, and returns the specs of its model and decoder. It modifies req.
func (pr *proposer) resolveStream(ctx context.Context, req *pb.StartStreamRequest) (r streamhost.Request, err error) {
	s := req.GetSpec()
	if err := identity.ValidName(s.GetName()); err != nil {
		return r, invalid("stream: %w", err)
	}
	st, _, err := pr.reader.waitForState(ctx)
	if err != nil {
		return r, err
	}
	st, explain, err := pr.scanStreamFiles(ctx, st, s.Model, s.Decoder, s.Loras)
	defer func() { explain(err) }()
	if err != nil {
		return r, err
	}
	if r.Model, err = streamModelSpec(st, s); err != nil {
		return r, err
	}
	model, g, err := describeCausalModel(st, r.Model)
	if err != nil {
		return r, err
	}
	decoder, err := findDecoder(st, s.Decoder, model)
	if err != nil {
		return r, err
	}
	s.Model, s.Decoder = r.Model.ModelName, modelfiles.Names(st)[decoder]
	if r.Config, err = streamer.NewConfig(req, model); err != nil {
		return r, err
	}
	complete := func(spec *pb.DeploymentSpec, words map[string]int64) (*pb.DeploymentSpec, error) {
		spec.Objective, spec.Workload = placement.Objective{}.Format(), &pb.Workload{Dims: words, InFlight: 1}
		spec, _, err := pr.propose(st, spec)
		return spec, err
	}
	modelWords, decoderWords := r.Config.Workloads()
	if s.Deployment == "" {
		if r.Model.Dtype = s.Dtype; model.IsDemo {
			r.Model.Dtype = cmp.Or(s.Dtype, "f32")
		}
		r.Model, err = complete(r.Model, modelWords)
	} else if err = (sizing.Model{Graph: g}).Admit(r.Model.Workload.GetDims(), modelWords); err != nil {
		err = invalid("deployment %s: %w", s.Deployment, err)
	}
	if err != nil {
		return r, err
	}
	r.Config.Spec.Dtype = r.Model.Dtype
	r.Decoder, err = complete(&pb.DeploymentSpec{Name: s.Name + " (decoder)", Model: decoder, Dtype: r.Model.Dtype}, decoderWords)
	return r, err
}

// streamModelSpec returns the stored spec of the deployment that a stream names, or a draft for its model.
func streamModelSpec(st *store.State, s *pb.StreamSpec) (*pb.DeploymentSpec, error) {
	stored := st.Specs[s.Deployment].Value
	switch {
	case s.Deployment == "" && s.Model == "":
		return nil, invalid("the stream names no model; give a causal model's file, or stream-demo")
	case s.Deployment == "":
		id, err := resolveModel(st, kindModel, s.Model)
		return operatorSpec(st, &pb.DeploymentSpec{Name: s.Name + " (model)", Model: id, ModelName: modelfiles.Names(st)[id], Causal: s.Causal, Loras: s.Loras}), err
	case stored == nil:
		return nil, unknownDeployment(st, s.Deployment)
	case s.Model != "" || len(s.Loras) > 0 || s.Standby || s.Causal && !stored.Causal || s.Dtype != "" && s.Dtype != stored.Dtype:
		return nil, invalid("deployment %s has its own model, LoRAs, dtype and nodes; omit model, causal, loras, dtype and standby, or omit the deployment", s.Deployment)
	case stored.Client == modelcache.StreamClient || stored.Recorded != nil || stored.With != "":
		return nil, invalid("deployment %s belongs to another stream, a recorded model or a pair; name the model's file instead", s.Deployment)
	}
	return stored, nil
}

// describeCausalModel returns the sampler's view of a spec's model, and its graph.
func describeCausalModel(st *store.State, spec *pb.DeploymentSpec) (m streamer.Model, g *graph.Model, err error) {
	p, err := specs.ParamsFor(st.Models[spec.Model].Value, spec.Causal)
	if err == nil {
		_, err = families.Causal(p)
	}
	if err != nil {
		return m, nil, invalid("model %s is not causal: %w", spec.ModelName, err)
	}
	if g = p.Build(arch.Options{}); !g.HasCaches() {
		return m, nil, invalid("model %s is not causal: its file lacks the metadata causal_ar; if it has causal weights, set the option causal (--causal)", spec.ModelName)
	}
	t, trained := p.Traits(), streamplan.FindTrained(listPaths(st, spec.Model)...)
	m = streamer.Model{
		Latent: t.Latent, Levels: t.Levels(t.Shift), Blocks: g.Blocks(), TextWidth: t.UNetConfig["text_dim"], Rate: t.Companions.Rate,
		IsDemo: streamdemo.IsModel(spec.ModelName), Trained: trained, Workload: families.Workload(p, trained.Workload()),
	}
	for _, d := range g.Dims {
		if d.Request == "width" {
			m.MaxSide = uint32(d.Max * d.Unit)
		}
	}
	if m.IsDemo {
		m.Workload = map[string]int64{
			"width": streamdemo.Side, "height": streamdemo.Side, "frames": streamdemo.Chunk * taehv.FramesPerLatent,
			"text_tokens": streamdemo.Tokens, causal.Sink: streamdemo.Sink, causal.Window: streamdemo.Window,
		}
	}
	maps.Copy(m.Workload, spec.Workload.GetDims())
	return m, g, nil
}

// scanStreamFiles has the nodes scan their folders, and returns the state afterwards. The returned function adds
// to the error for an unknown file why a node does not use it.
func (pr *proposer) scanStreamFiles(ctx context.Context, st *store.State, model, decoder string, loras []*pb.LoRA) (*store.State, func(error), error) {
	names := nonEmpty(model, decoder)
	for _, l := range loras {
		names = append(names, cmp.Or(l.GetId(), l.GetName()))
	}
	unused, failed := pr.nodeFiles.scanNodes(ctx, st, st.Nodes, &pb.LookRequest{Names: names})
	st, err := pr.store.ReadState(ctx)
	if err == nil {
		err = refuseSimilarFiles(st, failed, names...)
	}
	return st, func(err error) {
		if unknown, ok := errors.AsType[*UnknownError](err); ok && (unknown.Kind == kindModel || unknown.Kind == kindLoRA) {
			unknown.Unused, unknown.Unsupported = describeUnused(unused, unknown.Name)
		}
	}, err
}
