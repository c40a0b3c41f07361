// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package routes

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/placement"
)

// The limits of a request.
const (
	maxSamplings = 16
	maxParts     = 64
	maxGPUs      = 256
	maxForwards  = 1 << 16
	maxSteps     = 1 << 20
	maxSide      = 1 << 16
	maxFrames    = 1 << 14
	maxBytes     = placement.Bytes(1) << 50
)

// Request describes a prompt and its ComfyUI. It is the body of POST /v1/prompt-forecast.
type Request struct {
	Samplings []Sampling `json:"samplings"`
	Parts     []string   `json:"parts"`             // the file names of its text encoders, VAEs and similar models
	Forwards  int        `json:"forwards_per_step"` // that can run concurrently
	Images    int        `json:"images"`            // of its batch; 0 means 1
	ComfyUI   ComfyUI    `json:"comfyui"`
	GPUs      []GPU      `json:"gpus"` // that are forecast alone

	// These apply to all GPUs together, as in a deployment's spec.
	Excludes []string           `json:"excludes"`
	Numerics placement.Numerics `json:"numerics"`
}

// Sampling is the work of one sampler.
type Sampling struct {
	Folder string `json:"folder"` // of the diffusion model's file
	Name   string `json:"name"`
	Size
	Steps      int             `json:"steps"`
	DType      placement.DType `json:"dtype"`    // empty: the model's default
	Stored     placement.DType `json:"stored"`   // to which the loader converts the weights; empty: as in the file
	IsRecorded bool            `json:"recorded"` // it runs as a recorded model, although it may have a graph
}

// Size is that of one forward, in pixels. A zero is replaced by the model's usual value.
type Size struct {
	Width  int64 `json:"width"`
	Height int64 `json:"height"`
	Frames int64 `json:"frames"`
}

// ComfyUI describes the device on which ComfyUI computes.
type ComfyUI struct {
	Device         string          `json:"device"` // NODE/DEVICE; empty if no agent lists it
	Kind           string          `json:"kind"`   // as PyTorch names it, such as cuda, mps or cpu
	Model          string          `json:"model"`
	GPUBytes       placement.Bytes `json:"gpu_bytes"` // 0: as the agent or the catalogue states
	RAMBytes       placement.Bytes `json:"ram_bytes"` // of its PC
	HasDynamicVRAM bool            `json:"dynamic_vram"`
}

// GPU is a device that may compute the whole prompt.
type GPU struct {
	Device   string `json:"device"` // NODE/DEVICE
	IsDirect bool   `json:"direct"` // ComfyUI's own code computes there, if the model fits that way
}

// Validate returns an error that names the first field which is out of range.
func (r *Request) Validate() error {
	switch {
	case len(r.Samplings) < 1 || len(r.Samplings) > maxSamplings:
		return fmt.Errorf("the request has %d samplings; give 1 to %d", len(r.Samplings), maxSamplings)
	case len(r.Parts) > maxParts:
		return fmt.Errorf("the request has %d parts; give at most %d", len(r.Parts), maxParts)
	case max(len(r.GPUs), len(r.Excludes)) > maxGPUs:
		return fmt.Errorf("the request has too many gpus or excludes; give at most %d of each", maxGPUs)
	case r.Forwards < 1 || r.Forwards > maxForwards:
		return fmt.Errorf("forwards_per_step is %d; it must be 1 to %d", r.Forwards, maxForwards)
	case r.Images < 0 || r.Images > r.Forwards:
		return fmt.Errorf("images is %d; it must be 0 to forwards_per_step", r.Images)
	case r.Numerics != "" && r.Numerics != placement.NumericsAny && r.Numerics != placement.NumericsTokens:
		return fmt.Errorf("numerics is %.40q; use any or tokens, or omit it", r.Numerics)
	case r.ComfyUI.RAMBytes < 1 || r.ComfyUI.GPUBytes < 0 || max(r.ComfyUI.RAMBytes, r.ComfyUI.GPUBytes) > maxBytes:
		return errors.New("comfyui.ram_bytes or comfyui.gpu_bytes is out of range; give the memory of ComfyUI's PC")
	}
	for _, s := range r.Samplings {
		if err := s.validate(); err != nil {
			return fmt.Errorf("the sampling with %.80q: %w", s.Name, err)
		}
	}
	return nil
}

func (s Sampling) validate() error {
	switch {
	case s.Steps < 1 || s.Steps > maxSteps:
		return fmt.Errorf("steps is %d; it must be 1 to %d", s.Steps, maxSteps)
	case min(s.Width, s.Height) < 0 || max(s.Width, s.Height) > maxSide:
		return fmt.Errorf("the size is %dx%d; width and height must be 0 to %d", s.Width, s.Height, maxSide)
	case s.Frames < 0 || s.Frames > maxFrames:
		return fmt.Errorf("frames is %d; it must be 0 to %d", s.Frames, maxFrames)
	case !slices.Contains([]placement.DType{"", "f32", "bf16", "f16"}, s.DType):
		return fmt.Errorf("dtype is %.40q; use f32, bf16 or f16, or omit it", s.DType)
	}
	return nil
}
