// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamhost

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/coordinator/internal/streamer"
	"github.com/distorch/distorch/coordinator/numerics"
	"github.com/distorch/distorch/model/causal"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Load implements streamer.Backend. A deployment that fits nowhere is an error if no other layout is possible.
func (h *Host) Load(ctx context.Context) error {
	for {
		changed := h.pool.State.Changed()
		sites, replaced := h.currentSites()
		isReady, isStuck := true, h.Layout().IsWaiting || h.Config.Spec.Deployment != ""
		for _, s := range sites {
			d, err := h.Endpoint.Deployment(ctx, s.spec.Name)
			if isStuck && status.Code(err) == codes.NotFound {
				return err
			}
			if isStuck && d.Plan.GetInfeasible() != "" {
				return &endpoint.NotReadyError{Deployment: s.spec.Name, Why: d.Message}
			}
			isReady = isReady && d.Ready
		}
		if isReady {
			return nil
		}
		if err := waitForChange(ctx, changed, replaced); err != nil {
			return err
		}
	}
}

func waitForChange(ctx context.Context, state, layout <-chan struct{}) error {
	select {
	case <-state:
	case <-layout:
	case <-time.After(retryInterval):
	case <-ctx.Done():
	}
	return ctx.Err()
}

// Forward implements streamer.Backend.
func (h *Host) Forward(ctx context.Context, deployment string, c streamer.Call) (streamer.Result, error) {
	for {
		changed := h.pool.State.Changed()
		sites, replaced := h.currentSites()
		i := slices.IndexFunc(sites, func(s site) bool { return s.spec.Name == deployment })
		if i < 0 {
			return streamer.Result{}, streamer.ErrMoved
		}
		if s := sites[i]; s.alive.Err() == nil {
			if res, err := h.ask(ctx, s, c); err == nil || s.alive.Err() == nil && !h.isTemporary(err) {
				return res, err
			}
		}
		if err := waitForChange(ctx, changed, replaced); err != nil {
			return streamer.Result{}, err
		}
	}
}

// isTemporary reports whether another plan or layout may end an error.
func (h *Host) isTemporary(err error) bool {
	_, isNotReady := errors.AsType[*endpoint.NotReadyError](err)
	_, lacksConditioning := errors.AsType[*endpoint.MissingError](err)
	return isNotReady || lacksConditioning || status.Code(err) == codes.NotFound && h.Config.Spec.Deployment == ""
}

func (h *Host) ask(ctx context.Context, s site, c streamer.Call) (res streamer.Result, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.alive, cancel)()
	f := &endpoint.Forward{
		Client: modelcache.StreamClient, Deployment: s.spec.Name, Run: h.runOn(s.spec), Step: s.forwards.Add(1) - 1, Apart: true,
		Label: "stream " + h.Config.Spec.Name, Dims: h.Config.Words(c.Input), Conditioning: h.keepConditioning(c.Prompt),
		Tensors: []*pb.Tensor{newTensor("x", c.X, h.Config.Shape(c.Frames)...), newTensor(causal.Input, c.Header.Encode(), causal.HeaderLength)},
	}
	if c.Prompt != nil {
		f.Tensors = append(f.Tensors, newTensor("timestep", []float32{c.Timestep}, 1))
	}
	answer, err := h.Endpoint.Ask(ctx, f)
	if err != nil {
		return res, err
	}
	defer answer.Close()
	if err := h.checkWeights(s, answer.Plan); err != nil {
		return res, err
	}
	h.recordWork(answer.Stages, time.Now())
	raw := answer.Out
	if raw == nil {
		if raw, err = io.ReadAll(answer.Output()); err != nil {
			return res, err
		}
	}
	res.Out = make([]float32, len(raw)/4)
	res.Class, _ = numerics.Class(answer.Plan, answer.Pipeline, answer.Stages)
	return res, tensor.ToF32(res.Out, raw, tensor.F32)
}

// checkWeights refuses an answer of other weights than the stream began with.
func (h *Host) checkWeights(s site, p *pb.Plan) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.contents[p.Model] = cmp.Or(h.contents[p.Model], p.Content)
	if p.DeploymentId != s.spec.Id || p.Content != "" && p.Content != h.contents[p.Model] {
		return fmt.Errorf("deployment %s or its file %s was replaced during the stream; start the stream again", s.spec.Name, p.ModelName)
	}
	return nil
}

// keptPrompts is the number of prompts whose digests a host remembers.
const keptPrompts = 4

// keepConditioning gives the endpoint a prompt unless it has it, and returns its digest.
func (h *Host) keepConditioning(p *streamer.Prompt) string {
	if p == nil {
		return h.Endpoint.Keep(nil)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.Endpoint.Kept(h.digests[p]) {
		if len(h.digests) >= keptPrompts {
			clear(h.digests)
		}
		h.digests[p] = h.Endpoint.Keep([]*pb.Tensor{p.Context})
	}
	return h.digests[p]
}

func newTensor(name string, values []float32, shape ...int64) *pb.Tensor {
	t := &pb.Tensor{Name: name, Dtype: "F32", Shape: shape, Data: make([]byte, 4*len(values))}
	tensor.PutF32(t.Data, values)
	return t
}
