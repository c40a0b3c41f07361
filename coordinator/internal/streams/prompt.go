// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streams

import (
	"cmp"
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

const (
	maxPromptBytes = 8 << 10
	// encodeTimeout covers the wait for a free worker, and the loading of its text encoder.
	encodeTimeout = 10 * time.Minute
)

var errPromptReplaced = status.Error(codes.Aborted, "a later prompt has replaced this one while it was being encoded")

// SetPrompt changes a stream's prompt from its next chunk on. After an error the old prompt stays.
func (r *Registry) SetPrompt(ctx context.Context, client, name string, prompt *pb.StreamPrompt) (*pb.StreamStatus, error) {
	s, err := r.find(ctx, client, name)
	if err != nil {
		return nil, err
	}
	if prompt.GetContext() == nil && prompt.GetText() == "" {
		return nil, errEmptyPrompt
	}
	if err := r.applyPrompt(ctx, s, prompt); err != nil {
		return nil, err
	}
	return s.status(), nil
}

var errEmptyPrompt = status.Error(codes.InvalidArgument, "the prompt is empty; give a text, or a saved conditioning file")

// applyPrompt encodes a prompt and passes it to the sampler. It cancels the previous call, so that a
// slow worker cannot overwrite a later prompt.
func (r *Registry) applyPrompt(ctx context.Context, s *stream, prompt *pb.StreamPrompt) error {
	ended := status.Errorf(codes.FailedPrecondition, "stream %s has ended; start it again", s.name)
	sampler := s.currentSampler()
	if sampler == nil {
		return ended
	}
	encoding, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	defer context.AfterFunc(s.ctx, func() { cancel(ended) })()
	s.promptMu.Lock()
	s.cancelPrompt(errPromptReplaced)
	s.cancelPrompt = cancel
	s.promptMu.Unlock()

	prompt, err := r.encode(encoding, s.client, sampler.Status().GetSpec(), prompt)

	s.promptMu.Lock()
	defer s.promptMu.Unlock()
	if err := cmp.Or(context.Cause(encoding), err); err != nil {
		return err
	}
	return sampler.SetPrompt(prompt)
}

// encode returns a prompt with conditioning: its own, else the demo vocabulary's, else a ComfyUI worker's.
func (r *Registry) encode(ctx context.Context, client string, spec *pb.StreamSpec, prompt *pb.StreamPrompt) (*pb.StreamPrompt, error) {
	text := prompt.GetText()
	switch {
	case len(text) > maxPromptBytes:
		return nil, status.Errorf(codes.InvalidArgument, "the prompt has %d bytes; shorten it to %d", len(text), maxPromptBytes)
	case prompt.GetContext() != nil:
		return prompt, nil
	case streamdemo.IsModel(spec.GetModel()):
		return encodeForDemo(cmp.Or(text, streamdemo.Prompt))
	case strings.TrimSpace(text) == "":
		return nil, errEmptyPrompt
	}
	ctx, cancel := context.WithTimeout(ctx, encodeTimeout)
	defer cancel()
	encoded, err := r.cfg.EncodeText(ctx, client, spec.GetTextEncoder(), text)
	return &pb.StreamPrompt{Text: text, Context: encoded}, err
}

func encodeForDemo(text string) (*pb.StreamPrompt, error) {
	values, err := streamdemo.Encode(text)
	if err != nil {
		return nil, status.Error(codes.InvalidArgument, err.Error())
	}
	encoded := &pb.Tensor{Name: "context", Dtype: tensor.F32.String(), Shape: []int64{1, streamdemo.Tokens, streamdemo.TextWidth}, Data: make([]byte, 4*len(values))}
	tensor.PutF32(encoded.Data, values)
	return &pb.StreamPrompt{Text: text, Context: encoded}, nil
}
