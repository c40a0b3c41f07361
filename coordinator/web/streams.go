// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"net/http"
	"slices"
	"time"

	"github.com/distorch/distorch/coordinator"
	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/live"
	"github.com/distorch/distorch/coordinator/internal/streams"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Streams configures video streams. The zero value refuses to start them.
type Streams = streams.Config

// StreamOpener returns the Streams.Open of a coordinator.
func StreamOpener(co *coordinator.Coordinator, ep *endpoint.Server) func(context.Context, *pb.StartStreamRequest) (streams.Sampler, error) {
	return func(ctx context.Context, req *pb.StartStreamRequest) (streams.Sampler, error) {
		return co.OpenStream(ctx, ep, req)
	}
}

// StreamService returns the gRPC service of the video streams.
func (s *Server) StreamService() pb.StreamsServer { return s.streams.Service() }

// StopStreams ends all video streams for a graceful stop, while their viewers are still connected.
func (s *Server) StopStreams() { s.streams.Close() }

func (s *Server) streamRoutes() []route {
	run, watch, operate := coordinator.ScopeRun, coordinator.ScopeWatch, coordinator.ScopeOperate
	return []route{
		{method: "GET", pattern: "/v1/streams", scope: run, otherScope: watch, serve: s.listStreams},
		{method: "POST", pattern: "/v1/streams", scope: coordinator.ScopeDeploy, serve: answerWithStream(s.startStream)},
		{method: "GET", pattern: "/v1/streams/{name}", scope: run, otherScope: watch, serve: answerWithStream(s.streamStatus)},
		{method: "DELETE", pattern: "/v1/streams/{name}", scope: run, otherScope: operate, serve: answerWithStream(s.stopStream)},
		{method: "PUT", pattern: "/v1/streams/{name}/prompt", scope: run, otherScope: operate, serve: answerWithStream(s.setStreamPrompt)},
		{method: "GET", pattern: "/v1/streams/{name}/events", scope: run, otherScope: watch, serve: s.streamEvents},
		{method: "GET", pattern: "/v1/streams/{name}/mjpeg", scope: run, otherScope: watch, allowsBasic: true, serve: s.streamMJPEG},
	}
}

// streamOwner returns the name whose streams a client may use. With the scope it is empty, which means all.
func (c Client) streamOwner(scope coordinator.Scope) string {
	if slices.Contains(c.Scopes, scope) {
		return ""
	}
	return c.Name
}

func answerWithStream(serve func(http.ResponseWriter, *http.Request, Client) (*pb.StreamStatus, error)) func(http.ResponseWriter, *http.Request, Client) error {
	return func(w http.ResponseWriter, r *http.Request, c Client) error {
		status, err := serve(w, r, c)
		if err == nil {
			writeJSON(w, http.StatusOK, streams.NewView(status))
		}
		return err
	}
}

func (s *Server) listStreams(w http.ResponseWriter, _ *http.Request, c Client) error {
	views := []streams.View{}
	for _, status := range s.streams.List(c.streamOwner(coordinator.ScopeWatch)) {
		views = append(views, streams.NewView(status))
	}
	writeJSON(w, http.StatusOK, map[string]any{"streams": views})
	return nil
}

func (s *Server) publishStreams(ctx context.Context, publish live.Publish) {
	live.Follow(ctx, nil, time.Second, func() {
		views := map[string]any{}
		for _, status := range s.streams.List("") {
			views[status.GetSpec().GetName()] = streams.NewView(status)
		}
		publish("stream", views)
	})
}

func (s *Server) streamStatus(_ http.ResponseWriter, r *http.Request, c Client) (*pb.StreamStatus, error) {
	return s.streams.Status(r.Context(), c.streamOwner(coordinator.ScopeWatch), r.PathValue("name"))
}

func (s *Server) stopStream(_ http.ResponseWriter, r *http.Request, c Client) (*pb.StreamStatus, error) {
	return s.streams.Stop(r.Context(), c.streamOwner(coordinator.ScopeOperate), r.PathValue("name"))
}

// streamBody is the schema StreamRequest.
type streamBody struct {
	Name          string     `json:"name"`
	Model         string     `json:"model"`
	Deployment    string     `json:"deployment"`
	Decoder       string     `json:"decoder"`
	Causal        bool       `json:"causal"`
	Prompt        string     `json:"prompt"`
	Conditioning  string     `json:"conditioning"`
	InitialLatent string     `json:"initial_latent"`
	TextEncoder   string     `json:"text_encoder"`
	Width         uint32     `json:"width"`
	Height        uint32     `json:"height"`
	Frames        uint64     `json:"frames"`
	Chunk         uint32     `json:"chunk"`
	Sink          *uint32    `json:"sink"`
	Window        uint32     `json:"window"`
	Sigmas        []float32  `json:"sigmas"`
	CFG           float32    `json:"cfg"`
	Seed          uint64     `json:"seed"`
	DType         string     `json:"dtype"`
	LoRAs         []specLoRA `json:"loras"`
	StepPipeline  bool       `json:"step_pipeline"`
	Replay        string     `json:"replay"`
	Standby       bool       `json:"standby"`
	MaxFPS        float32    `json:"max_fps"`
}

func (b streamBody) spec() *pb.StreamSpec {
	spec := &pb.StreamSpec{
		Name: b.Name, Model: b.Model, Deployment: b.Deployment, Decoder: b.Decoder, Causal: b.Causal, TextEncoder: b.TextEncoder,
		Width: b.Width, Height: b.Height, Frames: b.Frames, Chunk: b.Chunk, Sink: b.Sink, Window: b.Window, Sigmas: b.Sigmas,
		Cfg: b.CFG, Seed: b.Seed, Dtype: b.DType, StepPipeline: b.StepPipeline, Replay: b.Replay, Standby: b.Standby, MaxFps: b.MaxFPS,
	}
	for _, l := range b.LoRAs {
		spec.Loras = append(spec.Loras, &pb.LoRA{Id: l.ID, Name: l.Name, Mode: l.Mode, Strength: float32(l.Strength)})
	}
	return spec
}

func (s *Server) startStream(w http.ResponseWriter, r *http.Request, c Client) (_ *pb.StreamStatus, err error) {
	if err := c.requireScope(coordinator.ScopeRun); err != nil {
		return nil, err
	}
	var body streamBody
	if err := s.readJSON(w, r, "a stream", &body); err != nil {
		return nil, err
	}
	req := &pb.StartStreamRequest{Spec: body.spec(), Prompt: &pb.StreamPrompt{Text: body.Prompt}}
	if req.Prompt.Context, err = s.streamTensor(c, "conditioning", body.Conditioning, "context"); err != nil {
		return nil, err
	}
	if req.InitialLatent, err = s.streamTensor(c, "initial_latent", body.InitialLatent, "latent_tensor"); err != nil {
		return nil, err
	}
	return s.streams.Start(r.Context(), c.Name, req)
}

func (s *Server) setStreamPrompt(w http.ResponseWriter, r *http.Request, c Client) (*pb.StreamStatus, error) {
	var body struct {
		Prompt       string `json:"prompt"`
		Conditioning string `json:"conditioning"`
	}
	if err := s.readJSON(w, r, "a prompt", &body); err != nil {
		return nil, err
	}
	encoded, err := s.streamTensor(c, "conditioning", body.Conditioning, "context")
	if err != nil {
		return nil, err
	}
	return s.streams.SetPrompt(r.Context(), c.streamOwner(coordinator.ScopeOperate), r.PathValue("name"), &pb.StreamPrompt{Text: body.Prompt, Context: encoded})
}

// maxStreamBlob bounds the blobs of a stream. WAN's conditioning has 8 MiB.
const maxStreamBlob = 32 << 20

// streamTensor returns the named tensor of the blob that a field refers to, or nil if the field is empty.
func (s *Server) streamTensor(c Client, field, digest, name string) (*pb.Tensor, error) {
	if digest == "" {
		return nil, nil
	}
	if !isDigest(digest) {
		return nil, fail(CodeBadRequest, "%s %.80q: upload the file with PUT /v1/blobs/SHA256, and give that SHA-256", field, digest)
	}
	_, size, ok := s.blobs.Use(digest)
	if !ok {
		return nil, missing(digest)
	}
	if size > maxStreamBlob {
		return nil, fail(CodeTooLarge, "%s has %d bytes; the limit is %d, so keep only its tensor %q", field, size, maxStreamBlob, name)
	}
	release, err := s.memory.take(c.Name, 5*size) // the file, and two copies that may be twice as wide
	if err != nil {
		return nil, err
	}
	defer release()
	blob, err := s.readBlob(digest)
	if err != nil {
		return nil, err
	}
	for _, t := range blob.tensors {
		if t.name == name {
			values, err := t.floats()
			return float32Tensor(name, t.shape, values), err
		}
	}
	return nil, fail(CodeBadRequest, "%s %s has no tensor %q; upload a file that has it", field, digest, name)
}
