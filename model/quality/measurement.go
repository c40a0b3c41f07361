// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package quality describes the differences that `distorch run`, `distorch compare` and the node pack
// measure, and judges them. It alone decides whether a difference between images is visible.
//
// The commands and the coordinator import it. It does no I/O.
package quality

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/compare"
)

const (
	maxPoints    = 200
	maxNameBytes = 200
	// maxBytes bounds the JSON of a measurement. JSON escapes can make a name six times as long.
	maxBytes = 384<<10 + 4*maxPreviewBytes
)

// Source is the command that measured.
type Source string

// Sources.
const (
	SourceRun     Source = "run"
	SourceCompare Source = "compare"
)

// Measurement is the result of one command. Its JSON is stored in etcd.
type Measurement struct {
	Source    Source `json:"source"`
	Subject   string `json:"subject"`   // a deployment, file or folder
	Reference string `json:"reference"` // a device, file or folder
	// Guaranteed means that both sides have one numerics class, so they must be bit-identical.
	Guaranteed bool     `json:"guaranteed"`
	Tolerance  *float64 `json:"tolerance,omitempty"` // of the relative L2; nil if none was given
	Unmatched  int      `json:"unmatched"`           // tensors or files on only one side
	Compared   int      `json:"compared"`            // may exceed len(Points)
	Differing  int      `json:"differing"`           // of the compared ones
	Points     []Point  `json:"points"`

	Rendering *Rendering `json:"rendering,omitempty"` // nil unless one prompt was rendered twice
	Previews  *Previews  `json:"previews,omitempty"`  // stored in a record of their own
}

// Point is the difference in one step or tensor. A nil number is not finite or was not measured.
type Point struct {
	Label     string   `json:"label"`
	Step      *int     `json:"step,omitempty"`
	Values    int64    `json:"values"`
	Differing int64    `json:"differing"`
	Identical bool     `json:"identical"`
	MaxError  *float64 `json:"max_error,omitempty"`
	Relative  *float64 `json:"relative_l2,omitempty"`
	PSNR      *float64 `json:"psnr_db,omitempty"`
	SSIM      *float64 `json:"ssim,omitempty"`
	NotFinite int64    `json:"not_finite"`             // NaN or infinite values, on the side that has more
	OneSided  int64    `json:"not_finite_on_one_side"` // values that are NaN or infinite on only one side

	Image      bool     `json:"image,omitempty"`
	RegionPSNR *float64 `json:"worst_region_psnr_db,omitempty"`
}

// Add appends the result of a step or tensor. step may be nil.
func (m *Measurement) Add(label string, step *int, r compare.Result) {
	m.Compared++
	if r.Differing > 0 {
		m.Differing++
	}
	m.Points = append(m.Points, Point{
		Label: label, Step: step, Values: r.Values, Differing: r.Differing, Identical: r.EqualBits,
		MaxError: finite(r.MaxError), Relative: finite(r.Relative), PSNR: finite(r.PSNR), SSIM: finite(r.SSIM),
		NotFinite: max(r.A.NaN+r.A.Inf, r.B.NaN+r.B.Inf), OneSided: r.NonFiniteMismatches,
	})
}

func finite(f compare.Float) *float64 {
	v := float64(f)
	if math.IsNaN(v) || math.IsInf(v, 0) {
		return nil
	}
	return &v
}

func (p Point) relative() float64 {
	if p.Relative == nil {
		return math.Inf(1)
	}
	return *p.Relative
}

// compareSeverity orders points from the smallest difference to the largest. A tolerance applies to
// the relative L2, so images are ordered by visibility only without one.
func (m *Measurement) compareSeverity(a, b Point) int {
	if order := compareVisibility(a, b); order != 0 && a.Image && b.Image && m.Tolerance == nil {
		return order
	}
	return cmp.Or(cmp.Compare(a.OneSided, b.OneSided), cmp.Compare(a.relative(), b.relative()), cmp.Compare(a.Differing, b.Differing), cmp.Compare(a.NotFinite, b.NotFinite))
}

// Encode returns JSON within the bounds that Decode checks. Of too many points it keeps the worst
// of each group of neighbours, so that the verdict stays the same.
func (m *Measurement) Encode() ([]byte, error) {
	shorten := func(name string) string {
		return strings.ToValidUTF8(plaintext.Truncate(name, maxNameBytes-len("…"), "…"), "")
	}
	out := *m
	out.Subject, out.Reference, out.Points = shorten(m.Subject), shorten(m.Reference), nil
	for group := range slices.Chunk(m.Points, max(1, (len(m.Points)+maxPoints-1)/maxPoints)) {
		worst := slices.MaxFunc(group, m.compareSeverity)
		worst.Label = shorten(worst.Label)
		out.Points = append(out.Points, worst)
	}
	return json.Marshal(out)
}

// Decode parses and validates the JSON of a measurement.
func Decode(data []byte) (Measurement, error) {
	var m Measurement
	if len(data) > maxBytes {
		return m, fmt.Errorf("the measurement has %d bytes; want at most %d", len(data), maxBytes)
	}
	if err := json.Unmarshal(data, &m); err != nil {
		return m, fmt.Errorf("the measurement is not valid JSON: %w", err)
	}
	return m, m.validate()
}

func isNegative(v *float64) bool { return v != nil && *v < 0 }

func (m *Measurement) validate() error {
	switch {
	case m.Source != SourceRun && m.Source != SourceCompare:
		return fmt.Errorf("source %s: want run or compare", plaintext.Quote(string(m.Source)))
	case m.Subject == "" || m.Reference == "" || max(len(m.Subject), len(m.Reference)) > maxNameBytes:
		return fmt.Errorf("subject and reference: want 1 to %d bytes each", maxNameBytes)
	case len(m.Points) == 0 || len(m.Points) > maxPoints:
		return fmt.Errorf("%d points: want 1 to %d", len(m.Points), maxPoints)
	case isNegative(m.Tolerance):
		return errors.New("tolerance: want 0 or more")
	case m.Compared < len(m.Points) || m.Differing < 0 || m.Differing > m.Compared || m.Unmatched < 0:
		return errors.New("compared, differing and unmatched do not agree with the points")
	}
	for i, p := range m.Points {
		switch {
		case len(p.Label) > maxNameBytes:
			return fmt.Errorf("point %d: want a label of at most %d bytes", i+1, maxNameBytes)
		case isNegative(p.Relative) || isNegative(p.MaxError) || min(p.Differing, p.NotFinite, p.OneSided) < 0 || p.Step != nil && *p.Step < 0:
			return fmt.Errorf("point %d: want no negative error, count or step", i+1)
		case p.Differing > p.Values || p.Identical && p.Differing > 0:
			return fmt.Errorf("point %d: differing does not agree with values and identical", i+1)
		}
	}
	if m.Previews != nil {
		if err := m.Previews.validate(); err != nil {
			return err
		}
	}
	switch {
	case m.Rendering == nil:
		return nil
	case !m.hasOnlyImages():
		return errors.New("rendering: want only points of images")
	}
	return m.Rendering.validate()
}
