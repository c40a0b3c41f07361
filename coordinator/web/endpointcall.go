// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package web

import (
	"context"
	"errors"
	"net/http"
	"time"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/runcore"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	firstRetry = 50 * time.Millisecond
	lastRetry  = 2 * time.Second
	// maxLacking is how often a plan may lose what a forward needs before it flies.
	maxLacking = 5
)

// ask translates a forward for the endpoint, which owns its run and repeats it.
func (s *Server) ask(ctx context.Context, client, deployment string, f *forwardRequest) (*endpoint.Answer, error) {
	release, err := s.cfg.Control.Hold(ctx, deployment, f.run, f.step > 0)
	if err != nil {
		return nil, err
	}
	defer release()
	defer s.pinLoRAs(f)()
	retry, lacked, resent := backoff.Retry{First: firstRetry, Max: lastRetry}, 0, false
	for {
		d, err := s.target(ctx, client, deployment, f)
		if err == nil {
			var ask *endpoint.Forward
			if ask, err = s.translate(ctx, d, f); err != nil {
				return nil, err
			}
			ask.Client, ask.Deployment, ask.Moves = client, deployment, true
			ask.Steps, ask.Label, ask.Binding = f.steps, f.label, f.binding
			ask.OnProgress = f.onProgress
			answer, err := s.cfg.Forwards.Ask(ctx, ask)
			_, lacks := errors.AsType[*runcore.LacksError](err)
			_, gone := errors.AsType[*endpoint.MissingError](err)
			switch {
			case lacks && lacked < maxLacking: // the LoRA is loaded again
				lacked++
			case gone && !resent: // the conditioning is sent again
				resent = true
			case f.recorded != nil && endpoint.IsOutOfMemory(err): // the client can send a smaller graph
				return nil, withFault(fail(CodeOutOfMemory, "%s", asError(err).Message), endpoint.NodeFaultOf(err))
			default:
				return answer, withWorkload(err, ask.Dims)
			}
			continue
		}
		if codeOf(err) != CodeUnavailable || ctx.Err() != nil || isFinal(err) {
			return nil, err
		}
		if !retry.Wait(ctx) {
			return nil, &endpoint.WaitedError{Err: context.Cause(ctx), For: asError(err).Message}
		}
	}
}

// isFinal reports whether waiting cannot fix an error.
func isFinal(err error) bool {
	_, not := errors.AsType[*endpoint.NotReadyError](err)
	return not
}

// target is the deployment with the forward's LoRAs.
func (s *Server) target(ctx context.Context, client, deployment string, f *forwardRequest) (endpoint.Deployment, error) {
	begun := s.cfg.Forwards.Begun(client, deployment, f.run)
	d, err := s.cfg.Forwards.Await(ctx, deployment, begun)
	if paused := pausedError(d.Plan); paused != nil {
		return d, paused
	}
	if d.Recorded != nil { // its graphs contain their LoRAs
		return d, err
	}
	if err == nil && !begun {
		var again bool
		if again, err = s.trimLoRAs(ctx, d.Plan, f); again && err == nil {
			d, err = s.cfg.Forwards.Await(ctx, deployment, begun)
		}
	}
	if err != nil || len(f.loras) == 0 {
		return d, err
	}
	loaded := endpoint.Lacks(d.Plan, digests(f.loras)) == ""
	if err := s.ensure(ctx, deployment, f.loras, loaded); err != nil || loaded {
		return d, err
	}
	if d, err = s.cfg.Forwards.Await(ctx, deployment, begun); err == nil && endpoint.Lacks(d.Plan, digests(f.loras)) != "" {
		err = fail(CodeUnavailable, "deployment %s has been placed again without the LoRAs of this forward", deployment)
	}
	return d, err
}

// translate makes the endpoint's forward of a client's.
func (s *Server) translate(ctx context.Context, d endpoint.Deployment, f *forwardRequest) (*endpoint.Forward, error) {
	if f.recorded != nil {
		return s.translateRecorded(d, f)
	}
	if err := d.CheckHandWritten(); err != nil {
		return nil, err
	}
	if err := f.split(d.Graph); err != nil {
		return nil, err
	}
	shapes, err := s.blobShapes(f.blob)
	if err != nil {
		return nil, err
	}
	rules, err := s.inputRulesFor(ctx, d, f)
	if err != nil {
		return nil, err
	}
	words, err := f.words(rules, shapes)
	if err != nil {
		return nil, err
	}
	digest, err := s.putConditioning(f, rules)
	if err != nil {
		return nil, err
	}
	return &endpoint.Forward{
		Run: f.run, Step: f.step, Branch: f.branch, Dims: words, Conditioning: digest, Tensors: f.step32,
		Strengths: strengths(f.loras), LoRAs: digests(f.loras), Apart: true, SameNumerics: f.same, Class: f.class,
	}, nil
}

// withWorkload adds the request's words to the error of a forward that is too large for its
// deployment. A client cannot derive those of the inputs that the family makes.
func withWorkload(err error, words map[string]int64) error {
	if e, ok := errors.AsType[*graph.DimError](err); ok && e.Workload {
		return &Error{CodeBadRequest, err.Error(), map[string]any{"workload": words}}
	}
	return err
}

// putConditioning gives the endpoint the forward's conditioning, unless it has it.
func (s *Server) putConditioning(f *forwardRequest, rules inputRules) (digest string, err error) {
	return s.keep(f.blob+" "+f.digest+" "+rules.cacheKey(), func() ([]*pb.Tensor, error) {
		tensors, err := s.conditioning(f)
		if err != nil {
			return nil, err
		}
		return rules.adaptTensors(tensors)
	})
}

// keep returns the endpoint's digest of the conditioning with the given name. It calls read only
// if the endpoint does not have it.
func (s *Server) keep(name string, read func() ([]*pb.Tensor, error)) (digest string, err error) {
	s.mu.Lock()
	digest = s.kept[name]
	s.mu.Unlock()
	if digest != "" && s.cfg.Forwards.Kept(digest) {
		return digest, nil
	}
	tensors, err := read()
	if err != nil {
		return "", err
	}
	digest = s.cfg.Forwards.Keep(tensors)
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.kept) >= maxKnown {
		clear(s.kept)
	}
	s.kept[name] = digest
	return digest, nil
}

// maxKnown bounds the conditionings that are remembered by name.
const maxKnown = 1024

// blobShapes are the shapes in a conditioning's blob, by the graph's names.
func (s *Server) blobShapes(digest string) (map[string]tensor.Shape, error) {
	if digest == "" {
		return nil, nil
	}
	s.mu.Lock()
	known := s.shapes[digest]
	s.mu.Unlock()
	if known != nil {
		_, _, _ = s.blobs.Use(digest)
		return known, nil
	}
	b, err := s.readBlob(digest)
	if err != nil {
		return nil, err
	}
	known = map[string]tensor.Shape{}
	for _, t := range b.tensors {
		known[graphName(t.name)] = t.shape
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.shapes) >= maxKnown {
		clear(s.shapes)
	}
	s.shapes[digest] = known
	return known, nil
}

func (s *Server) endRun(w http.ResponseWriter, r *http.Request, c Client) error {
	run := r.PathValue("run")
	s.cfg.Control.EndRun(c.Name, run)
	if !s.cfg.Forwards.End(c.Name, run) {
		return fail(CodeNotFound, "no run %.80q of client %s is open; it ended or timed out", run, c.Name)
	}
	writeJSON(w, http.StatusOK, map[string]string{"ended": run})
	return nil
}
