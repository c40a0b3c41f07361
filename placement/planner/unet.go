// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner/arithmetic"
	"github.com/distorch/distorch/placement/whatif"
)

// unetSizes has the counts of a U-Net for one condition of a square image.
type unetSizes struct {
	side            int64           // pixels
	context         placement.Bytes // elements of the conditioning
	otherParameters placement.Bytes // outside the blocks
	blocks          []unetBlock
}

// unetBlock has the counts of one top-level block. comfyui/tests/unet_sizes.py defines them.
type unetBlock struct {
	name                           string
	parameters                     placement.Bytes
	linear, attention              float64 // FLOPs
	elementwise, largest, boundary float64 // elements
	operations                     int
}

// UNet is a [Model] that is known by name and runs as a recorded model, so it is split by layers only.
type UNet struct {
	Name, Title string
	sizes       unetSizes
	spelling    *regexp.Regexp // of the name without punctuation
	isDistilled bool
	steps       int
}

// UNets returns the recorded models that can be planned by name.
func UNets() []*UNet {
	return []*UNet{
		{Name: "sdxl", Title: "SDXL", sizes: sdxlSizes(), spelling: regexp.MustCompile(`^(sd|stablediffusion)xl(base)?(10)?(turbo|lightning)?(\dsteps?)?(fp16)?$`)},
		{Name: "sd1.5", Title: "Stable Diffusion 1.5", sizes: sd15Sizes(), spelling: regexp.MustCompile(`^((sd|stablediffusion)v?15|v15pruned(emaonly)?)(lcm)?(fp16)?$`)},
	}
}

// LookupModel finds a model that is known by name, and returns its title. The error is that of [LookupPublished].
func LookupModel(name string) (m Model, title string, err error) {
	plain := strings.NewReplacer("-", "", "_", "", ".", "", " ", "").Replace(strings.TrimSuffix(strings.ToLower(name), ".safetensors"))
	for _, u := range UNets() {
		if u.spelling.MatchString(plain) {
			u.setVariant(name)
			return u, u.Title, nil
		}
	}
	p, err := LookupPublished(name)
	if err != nil {
		return nil, "", fmt.Errorf("%w; sdxl and sd1.5 can be planned as recorded models", err)
	}
	return p, p.Known.Title, nil
}

// setVariant sets the guidance and the steps that a model's name implies.
func (u *UNet) setVariant(name string) {
	u.isDistilled = distilledSteps([]string{name}) > 0
	u.steps = cmp.Or(statedSteps([]string{name}), distilledSteps([]string{name}))
}

var unetBlockTensor = regexp.MustCompile(`^(?:model\.diffusion_model\.)?((?:in|out)put_blocks\.\d+|middle_block)\.`)

// DetectUNet returns the U-Net of a file whose tensors have the given shapes, or nil. Fine-tuned models have any name,
// so it compares the parameters of each block. It skips the first block, where inpainting models have more channels.
func DetectUNet(fileName string, shapes map[string]tensor.Shape) *UNet {
	parameters := map[string]placement.Bytes{}
	for name, shape := range shapes {
		elements, err := shape.Elements()
		if m := unetBlockTensor.FindStringSubmatch(name); m != nil && err == nil {
			parameters[m[1]] += placement.Bytes(elements)
		}
	}
	for _, u := range UNets() {
		if !slices.ContainsFunc(u.sizes.blocks[1:], func(b unetBlock) bool { return parameters[b.name] != b.parameters }) {
			u.setVariant(fileName)
			return u
		}
	}
	return nil
}

// Usual implements [Model].
func (u *UNet) Usual() Usual {
	return Usual{Published: u.Name, Workload: u.Defaults(whatif.Tables{}).Workload, Guidance: !u.isDistilled, Steps: cmp.Or(u.steps, defaultSteps), IsRecorded: true}
}

// Defaults implements [Model].
func (u *UNet) Defaults(t whatif.Tables) whatif.Tables {
	t.Workload, t.DType = cmp.Or(t.Workload, fmt.Sprintf("%dx%[1]d", u.sizes.side)), cmp.Or(t.DType, "f16")
	t.Stored = cmp.Or(t.Stored, t.DType)
	return t
}

// MayDequantise implements [Model].
func (u *UNet) MayDequantise(whatif.Tables) bool { return false }

// OnDiscreteGPUs implements [Model].
func (u *UNet) OnDiscreteGPUs() Model { return u }

// Work implements [Model].
func (u *UNet) Work(t whatif.Tables) (arithmetic.Work, error) {
	m, _, err := u.Table(t, 1)
	return arithmetic.UniformWork(m), err
}

// Table implements [Model]. A forward computes one condition, as a new loader records them.
func (u *UNet) Table(t whatif.Tables, size int) (placement.Model, int, error) {
	if t.StateBits > 0 {
		return placement.Model{}, 0, fmt.Errorf("model %s runs as a recorded model, which has no coded state; remove --state-bits", u.Name)
	}
	words, inFlight, err := ParseWorkload(t.Workload)
	if err != nil {
		return placement.Model{}, 0, err
	}
	for _, word := range slices.Sorted(maps.Keys(words)) {
		if !slices.Contains([]string{"width", "height", "batch", "text_tokens"}, word) {
			return placement.Model{}, 0, fmt.Errorf("model %s: workload %q: it takes only WxH, batch and tokens", u.Name, t.Workload)
		}
	}
	element := map[placement.DType]placement.Bytes{"f16": 2, "bf16": 2, "f32": 4}[t.DType]
	stored, err := tensor.ParseDType(strings.ToUpper(string(t.Stored)))
	if element == 0 || err != nil {
		return placement.Model{}, 0, fmt.Errorf("model %s cannot be planned in %s, stored as %s; compute in f16, bf16 or f32", u.Name, t.DType, t.Stored)
	}
	storedElements, storedBytes := stored.Block()
	const (
		pixelsPerLatent = 64 / 4 // per element of the latent
		pixelsPerToken  = 256    // where most of the work is done
		liveResults     = 3      // the input and the two results of a gated feed-forward layer
	)
	rows, pixels := float64(max(1, words["batch"])*int64(size)), float64(words["width"]*words["height"])
	area := pixels / float64(u.sizes.side*u.sizes.side)
	scaled := func(elements float64) placement.Bytes { return placement.Bytes(rows*area*elements) * element }
	latent, context := placement.Bytes(rows*pixels/pixelsPerLatent)*element, placement.Bytes(rows)*u.sizes.context*element
	m := placement.Model{
		Name: u.Name, ComputeDType: t.DType, StoredDType: t.Stored, Tokens: rows * pixels / pixelsPerToken,
		Head: placement.Cost{Weights: u.sizes.otherParameters * element}, Vec: context, Input: latent, Output: latent,
	}
	for _, b := range u.sizes.blocks {
		c := placement.Cost{
			Weights: b.parameters * element, Linear: rows * area * b.linear, Attention: rows * area * area * b.attention,
			Elementwise: scaled(b.elementwise), Scratch: scaled(b.boundary + liveResults*b.largest), Issue: recording.IssueSeconds(b.operations),
		}
		if weights := b.parameters * placement.Bytes(storedBytes) / placement.Bytes(storedElements); weights < c.Weights {
			c.Weights, c.Staging, c.DequantiseBytes = weights, c.Weights, c.Weights
		}
		m.Runs = append(m.Runs, placement.Run{Name: b.name, Count: 1, Boundary: scaled(b.boundary), Block: c})
		m.MinStep += recording.ReplaySeconds(b.operations)
	}
	m.Runs = GroupBlocks(m.Runs, ClusterBlocks(m.Runs))
	return m, max(1, int(inFlight)), nil
}
