// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamer

import (
	"math"
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestBadRequestsAreRefusedByName(t *testing.T) {
	nan := float32(math.NaN())
	withContext := func(t *pb.Tensor) *pb.StartStreamRequest {
		return &pb.StartStreamRequest{Spec: &pb.StreamSpec{}, Prompt: &pb.StreamPrompt{Context: t}}
	}
	for want, req := range map[string]*pb.StartStreamRequest{
		"cfg is 2":                  requestOf(&pb.StreamSpec{Cfg: 2}),
		"sigmas must end at 0":      requestOf(&pb.StreamSpec{Sigmas: []float32{1, 0.5}}),
		"sigmas has 1 values":       requestOf(&pb.StreamSpec{Sigmas: []float32{0}}),
		"sigmas are [1 0 0]":        requestOf(&pb.StreamSpec{Sigmas: []float32{1, 0, 0}}),
		"sigmas are [NaN 0]":        requestOf(&pb.StreamSpec{Sigmas: []float32{nan, 0}}),
		"the size is 3x2":           requestOf(&pb.StreamSpec{Width: 3}),
		"chunk is 65":               requestOf(&pb.StreamSpec{Chunk: 65}),
		"sink is 257":               requestOf(&pb.StreamSpec{Sink: new(uint32(257))}),
		"window is 1025":            requestOf(&pb.StreamSpec{Window: 1025}),
		"window is 2":               requestOf(&pb.StreamSpec{Chunk: 3}),
		`replay is "fast"`:          requestOf(&pb.StreamSpec{Replay: "fast"}),
		"max_fps is NaN":            requestOf(&pb.StreamSpec{MaxFps: nan}),
		"max_fps is -1":             requestOf(&pb.StreamSpec{MaxFps: -1}),
		"a standby would":           requestOf(&pb.StreamSpec{Standby: true, StepPipeline: true}),
		"needs [1, tokens, 1]":      withContext(testTensor([]float32{1, 2}, 1, 1, 2)),
		"conditioning has 0 bytes":  withContext(testTensor(nil, 1, 1<<62, 1)),
		"conditioning contains NaN": withContext(testPrompt(nan).Context),
		"[1, 1, frames, 2, 4]":      {Spec: &pb.StreamSpec{Width: 4}, InitialLatent: testImage},
		"latent has the shape [4]":  {Spec: &pb.StreamSpec{}, InitialLatent: testTensor(nil, 4)},
	} {
		if _, err := NewConfig(req, testModel); status.Code(err) != codes.InvalidArgument || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestNewPromptsAreLimited(t *testing.T) {
	s := newFake(t, requestOf(&pb.StreamSpec{Window: 100})).stream
	if err := s.SetPrompt(&pb.StreamPrompt{Context: testTensor([]float32{1, 2}, 1, 2, 1)}); err == nil || !strings.Contains(err.Error(), "has 2 tokens") {
		t.Errorf("a longer prompt: %v", err)
	}
	large := &pb.Tensor{Data: make([]byte, maxPromptBytes/256)}
	for i := range 258 {
		s.samplers[0].log.add(Input{Frame: i, Frames: 1, Prompt: &Prompt{Context: large}})
	}
	if err := s.SetPrompt(testPrompt(2)); status.Code(err) != codes.ResourceExhausted {
		t.Errorf("after 258 prompts: %v", err)
	}
}
