// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package streamer samples the video of a causal model chunk by chunk, and decodes it meanwhile.
//
// The caches of the model and of the decoder stay on agents. The package logs the inputs of recent commits,
// and replays them when a cache is lost or moves. It reaches the cluster only through a [Backend].
//
// The coordinator and the packages streams and streamhost import it. docs/design/parallelism.md has the design.
package streamer

import (
	"context"
	"errors"

	"github.com/distorch/distorch/model/causal"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// ErrMoved reports that a deployment has left the Layout.
var ErrMoved = errors.New("the stream no longer uses this deployment")

// Backend runs the forwards of one stream. It must be safe for concurrent use.
type Backend interface {
	// Load returns when all deployments of the layout are ready.
	Load(ctx context.Context) error
	// Layout returns the present layout, which the caller must not modify.
	Layout() Layout
	// Forward waits while the deployment is not ready. ErrMoved and causal.ErrMissingState cause a replay.
	Forward(ctx context.Context, deployment string, c Call) (Result, error)
	// Machines returns the nodes of the layout.
	Machines() []*pb.StreamMachine
	// Close frees the deployments.
	Close()
}

// Layout names the deployments that hold a stream's caches.
type Layout struct {
	Samplers    []string // one for each of Config.Caches
	Standby     string   // empty: there is none
	Decoder     string
	ForecastFPS float64
	Notes       []string // for users
	IsWaiting   bool     // the stream does not fit on the remaining nodes
}

// Input has the inputs of a forward, except the state. Its slices are never modified.
type Input struct {
	X        []float32 // [1, channels, Frames, h, w]
	Frame    int       // index of the first latent frame in the video
	Frames   int       // latent frames
	Timestep float32
	Prompt   *Prompt // nil for the decoder
}

// isCleanCommit reports whether the forward only stores a denoised chunk in the model's cache.
func (in Input) isCleanCommit() bool { return in.Prompt != nil && in.Timestep == 0 }

// Prompt is a validated conditioning. It is immutable.
type Prompt struct {
	Text    string
	Context *pb.Tensor
	digest  [32]byte
}

// Call is one forward.
type Call struct {
	Input
	Header causal.Header
}

// Result is the output of a forward.
type Result struct {
	Out   []float32
	Class string // numerics class
}
