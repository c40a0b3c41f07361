// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/distorch/distorch/model/compare"
)

// sameSpeed is the fraction below which a gain or loss counts as none.
const sameSpeed = 0.05

// Rendering describes one prompt that was sampled twice: exactly, and with a method that changes the
// output. The times exclude loading, text encoding and decoding.
type Rendering struct {
	StateBits     int     `json:"state_bits"` // 0: off
	ParallelSteps bool    `json:"parallel_steps"`
	ExactSeconds  float64 `json:"exact_seconds"`
	MethodSeconds float64 `json:"method_seconds"`
	Frames        int     `json:"frames"` // of the video or batch, including unmeasured ones
}

// Method returns a phrase such as "3 state bits".
func (r Rendering) Method() string {
	var parts []string
	if r.StateBits > 0 {
		parts = append(parts, fmt.Sprint(r.StateBits, " state bits"))
	}
	if r.ParallelSteps {
		parts = append(parts, "parallel steps")
	}
	return strings.Join(parts, " and ")
}

func (r Rendering) validate() error {
	switch {
	case r.StateBits < 0 || r.Method() == "":
		return errors.New("rendering: want state_bits above 0, or parallel_steps")
	case !(r.ExactSeconds > 0 && r.MethodSeconds > 0) || r.Frames < 1:
		return errors.New("rendering: want times and frames above 0")
	}
	return nil
}

func (r Rendering) describeSpeed() string {
	switch gain := r.ExactSeconds / r.MethodSeconds; {
	case math.Abs(gain-1) < sameSpeed:
		return "no faster"
	case gain > 1:
		return fmt.Sprintf("%.2f times as fast", gain)
	default:
		return fmt.Sprintf("%.2f times as slow", 1/gain)
	}
}

// FramePair is one frame of both renderings. An image is a video of one frame.
type FramePair struct {
	Number        int // from 1
	Exact, Method Frame
}

// MeasureRendering compares count frames of a model's two renderings, which read returns one at a
// time. It also returns the worst pair, from which the measurement's previews are made.
func MeasureRendering(model string, r Rendering, count int, read func(i int) (FramePair, error)) (*Measurement, FramePair, error) {
	var worst FramePair
	var worstPoint Point
	if err := r.validate(); err != nil {
		return nil, worst, err
	}
	if count < 1 {
		return nil, worst, errors.New("the rendering has no frames")
	}
	m := &Measurement{Source: SourceCompare, Subject: model + " with " + r.Method(), Reference: "the exact output", Rendering: &r}
	for i := range count {
		pair, err := read(i)
		if err == nil {
			err = m.addFrame(pair)
		}
		if err != nil {
			return nil, worst, err
		}
		if i == 0 || m.compareSeverity(m.Points[i], worstPoint) > 0 {
			worst, worstPoint = pair, m.Points[i]
		}
	}
	var err error
	m.Previews, err = newPreviews(worst)
	return m, worst, err
}

func (m *Measurement) addFrame(pair FramePair) error {
	images := compare.Pair{A: pair.Method.tensor(), B: pair.Exact.tensor()}
	result, err := compare.Tensors(images.A, images.B)
	if err != nil {
		return err
	}
	region, err := WorstRegionPSNR(images)
	if err == nil {
		m.AddImage(fmt.Sprint("frame ", pair.Number), nil, result, region)
	}
	return err
}

// DescribeRendering returns the verdict and the gain of a measurement that has a Rendering.
func (m *Measurement) DescribeRendering() string {
	_, visibility := m.Visibility()
	result := "the difference is " + visibility
	if m.Differing == 0 {
		result = "every pixel equals the exact output"
	}
	return fmt.Sprintf("With %s, %s. Sampling was %s.", m.Rendering.Method(), result, m.Rendering.describeSpeed())
}
