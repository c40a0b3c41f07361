// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package streamplan decides on which nodes the parts of a video stream run, and forecasts its frame rate.
//
// The parts are the decoder, one or more samplers, and a standby. Each is a deployment of its own, which package
// placement divides into stages. [Place] chooses their nodes, and [Compare] reports both kinds of sampler.
//
// The coordinator, the command line and the Planner import it. It is pure.
package streamplan

import (
	"errors"
	"fmt"

	"github.com/distorch/distorch/placement"
)

const (
	// DefaultSteps is the number of steps for which causal models are commonly distilled.
	DefaultSteps = 4
	// PlaybackFPS is the frame rate of real time.
	PlaybackFPS = 16
	// MaxSteps is the largest number of steps of a chunk.
	MaxSteps = 64
)

// Options describe a stream.
type Options struct {
	Steps        int   // of one chunk
	Frames       int64 // video frames of one chunk
	StepPipeline bool  // each step has its own cache, and there is no separate commit
	Standby      bool  // a further copy of the model applies every commit
	// Keep lists the ids of the nodes that hold the stream's cache. The first sampler stays there if it fits.
	Keep []string
}

func (o Options) validate() error {
	if o.Steps < 1 || o.Steps > MaxSteps {
		return fmt.Errorf("a stream with %d steps: use 1 to %d", o.Steps, MaxSteps)
	}
	if o.StepPipeline && o.Standby {
		return errors.New("a standby cannot be combined with the step pipeline: use one of them")
	}
	return nil
}

// Request asks for the placement of one deployment.
type Request struct {
	IsDecoder bool
	Caches    int
	Excludes  []string // ids of nodes
}

// InFlight returns the number of forwards that the deployment holds at once.
func (r Request) InFlight() int { return min(r.Caches, 2) }

// Placer places one deployment for the lowest latency. It fails if the deployment does not fit.
type Placer func(Request) (*Placed, error)

// Placed is the result of a [Placer].
type Placed struct {
	Problem   placement.Problem // with all nodes of the cluster
	Plan      *placement.Plan
	PlaceNext Placer // places further deployments in the remaining memory
}

// Plan assigns the parts of a stream to nodes. The decoder must be deployed first, because a sampler that
// offloads blocks fills its device.
type Plan struct {
	Samplers []Part `json:"samplers"` // in the order of their steps
	Standby  *Part  `json:"standby,omitempty"`
	Decoder  Part   `json:"decoder"`

	FPS               float64  `json:"fps"`                 // with full caches, including decoding and transfers
	FirstFrameSeconds float64  `json:"first_frame_seconds"` // from the end of loading
	IsRealTime        bool     `json:"real_time"`
	ChangesOutput     bool     `json:"changes_output"` // set for the step pipeline
	Notes             []string `json:"notes,omitempty"`
}

// Part is one deployment of a stream.
type Part struct {
	Role      string   `json:"role"`  // for people: "sampling", "steps 1-2", "standby" or "decoding"
	Nodes     []string `json:"nodes"` // names, including those of donors
	NodeIDs   []string `json:"-"`
	Excludes  []string `json:"-"`          // ids of all other nodes
	FirstStep int      `json:"first_step"` // counted from 0
	Steps     int      `json:"steps"`
	Caches    int      `json:"caches"`

	ForwardSeconds float64         `json:"forward_seconds"` // including transfers
	PeakBytes      placement.Bytes `json:"peak_bytes"`      // of all its compute devices

	placed *Placed
}

// Parts returns the samplers, the standby if there is one, and the decoder.
func (p *Plan) Parts() []Part {
	parts := append([]Part{}, p.Samplers...)
	if p.Standby != nil {
		parts = append(parts, *p.Standby)
	}
	return append(parts, p.Decoder)
}
