// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package advisor answers the questions of the Planner page: how fast a model would run on some machines, and which
// purchase would help. [Advisor.Answer] takes a [Question] and returns an [Answer]. Their JSON forms are the schemas
// PlannerQuestion and PlannerAnswer in coordinator/web/openapi.yaml.
//
// Every question is turned into a cluster file and the flags of `distorch plan`, and is then planned from these by
// package planner. The command in an answer therefore gives the same plan.
//
// The coordinator and the WebAssembly module import it. It is pure: it must not import os, net, context, a logger or a
// clock.
package advisor

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"

	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/planner/header"
	"github.com/distorch/distorch/placement/planner/streamplan"
	"github.com/distorch/distorch/placement/planner/workflow"
)

// Stage is a part of an answer. A page asks for the stages in turn, because the first takes one search and the others
// take many.
type Stage string

// The stages.
const (
	StagePlan     Stage = "plan"
	StageSplits   Stage = "splits"
	StageNetworks Stage = "networks"
	StageUpgrades Stage = "upgrades"
)

// MaxQuestionBytes bounds the JSON form of a question. It has room for a checkpoint's header in base64.
const MaxQuestionBytes = 8 << 20

// Question describes machines, a model and a request. Zero values take defaults.
type Question struct {
	Stage Stage `json:"stage,omitempty"`

	Live        bool      `json:"live,omitempty"` // start from [Advisor.Live]
	ClusterFile string    `json:"cluster_file,omitempty"`
	Machines    []Machine `json:"machines,omitempty"`
	Network     string    `json:"network,omitempty"`
	ComfyUI     string    `json:"comfyui,omitempty"` // the name of ComfyUI's machine; empty: as in the cluster, or else the first

	Model        string          `json:"model,omitempty"`
	ClusterModel string          `json:"cluster_model,omitempty"`
	Checkpoint   *header.Partial `json:"checkpoint,omitempty"`
	Format       string          `json:"format,omitempty"`
	Precision    string          `json:"precision,omitempty"`

	Width    int64 `json:"width,omitempty"`
	Height   int64 `json:"height,omitempty"`
	Frames   int64 `json:"frames,omitempty"` // ignored for a model of images
	Steps    int   `json:"steps,omitempty"`
	Guidance *bool `json:"guidance,omitempty"`

	TextTokens int64 `json:"text_tokens,omitempty"` // the prompt's length; 0 means the model's usual length

	// Stream asks for a stream of the model's causal variant. Frames are then those of one chunk.
	Stream bool   `json:"stream,omitempty"`
	Sink   *int64 `json:"sink,omitempty"`
	Window int64  `json:"window,omitempty"`
}

// Machine is a computer of a question.
type Machine struct {
	Name     string `json:"name"`
	Existing bool   `json:"existing,omitempty"` // it starts from the node of this name in the live cluster or the file
	GPUs     []GPU  `json:"gpus"`
	RAM      int64  `json:"ram_bytes,omitempty"`
}

// GPU is a device of the catalogue, a device of an existing machine, or a GPU with the given specifications.
type GPU struct {
	Device    string  `json:"device,omitempty"`
	Existing  string  `json:"existing,omitempty"`
	Name      string  `json:"name,omitempty"`
	Memory    int64   `json:"memory_bytes,omitempty"`
	TFLOPs    float64 `json:"tflops,omitempty"`
	Bandwidth float64 `json:"bandwidth_bytes_per_second,omitempty"`
}

// Answer is one stage of the answer to a question.
type Answer struct {
	Stage    Stage          `json:"stage"`
	Question Question       `json:"question"` // with its defaults, and without stage and checkpoint
	Read     []header.Range `json:"read"`     // if not empty, the checkpoint needs these bytes and nothing was planned
	Title    string         `json:"title"`
	Noun     string         `json:"noun"` // image or video
	Fits     bool           `json:"fits"`
	Headline string         `json:"headline"`
	Troubles []Trouble      `json:"troubles"`

	Forecast   *Forecast            `json:"forecast,omitempty"`
	Comparison *workflow.Comparison `json:"comparison,omitempty"` // with ComfyUI alone, in the stages plan and splits
	Stream     *streamplan.Report   `json:"stream,omitempty"`
	Shortfall  *Shortfall           `json:"shortfall,omitempty"`
	Plan       *planner.Report      `json:"plan,omitempty"`
	Splits     []Split              `json:"splits"`
	Options    []Option             `json:"options"`

	ClusterFile string `json:"cluster_file"`
	Command     string `json:"command"`
}

// Trouble is a problem with a plan, and its fix.
type Trouble struct {
	Level string `json:"level"` // warning or error
	What  string `json:"what"`
	Fix   string `json:"fix"`
}

// Forecast summarises a plan that fits.
type Forecast struct {
	Kind         planner.Kind   `json:"kind"`
	StepSeconds  float64        `json:"step_seconds"`
	LowSeconds   float64        `json:"low_seconds"`
	HighSeconds  float64        `json:"high_seconds"`
	ImageSeconds float64        `json:"image_seconds"`
	Measured     bool           `json:"measured"`
	Basis        string         `json:"basis"`
	Notes        []string       `json:"notes"`
	Memory       []DeviceMemory `json:"memory"`
}

// DeviceMemory is the memory that a plan uses on a device that computes.
type DeviceMemory struct {
	Machine   string `json:"machine"`
	Device    string `json:"device"`
	Name      string `json:"name"`
	Used      int64  `json:"used_bytes"`
	Total     int64  `json:"total_bytes"`
	Offloaded int64  `json:"offloaded_bytes"`
}

// Shortfall is the memory that is missing for a model.
type Shortfall struct {
	Weights int64  `json:"weight_bytes"`
	Offered int64  `json:"offered_bytes"`
	Short   int64  `json:"short_bytes"` // this much more on Machine would suffice; 0 if unknown
	Machine string `json:"machine"`
}

// Split is the best plan of one kind, or ComfyUI without distorch.
type Split struct {
	Kind              planner.Kind `json:"kind"`
	Title             string       `json:"title"`
	Detail            string       `json:"detail"`
	Fits              bool         `json:"fits"`
	Best              bool         `json:"best"`
	StepSeconds       float64      `json:"step_seconds"`
	ImageSeconds      float64      `json:"image_seconds"`
	QueueStepSeconds  float64      `json:"queue_step_seconds"`
	QueueImageSeconds float64      `json:"queue_image_seconds"`
	Machines          []string     `json:"machines"`
}

// Option is a changed question with its forecast.
type Option struct {
	Kind         string   `json:"kind"`
	Value        string   `json:"value"`
	Machine      string   `json:"machine,omitempty"`
	Title        string   `json:"title"`
	Detail       string   `json:"detail"`
	Fits         bool     `json:"fits"`
	Current      bool     `json:"current"`
	StepSeconds  float64  `json:"step_seconds"`
	ImageSeconds float64  `json:"image_seconds"`
	Saved        float64  `json:"saved"` // fraction of the unchanged question's step
	Question     Question `json:"question"`
}

// ParseQuestion reads the JSON form of a question. It refuses unknown fields.
func ParseQuestion(text []byte) (q Question, err error) {
	if len(text) > MaxQuestionBytes {
		return q, fmt.Errorf("the question has %d bytes; the limit is %d", len(text), MaxQuestionBytes)
	}
	d := json.NewDecoder(bytes.NewReader(text))
	d.DisallowUnknownFields()
	err = d.Decode(&q)
	if wrong, ok := errors.AsType[*json.UnmarshalTypeError](err); ok && wrong.Field != "" {
		return q, fmt.Errorf("the question's %s (%.80s) has the wrong type or is out of range", wrong.Field, wrong.Value)
	}
	if err != nil {
		return q, fmt.Errorf("the question is not valid: %w", err)
	}
	if _, err := d.Token(); !errors.Is(err, io.EOF) {
		return q, errors.New("the question is followed by other data; send one JSON object")
	}
	return q, nil
}
