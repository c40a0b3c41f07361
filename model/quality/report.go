// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// Verdict classifies a point or a whole measurement.
type Verdict string

// Verdicts.
const (
	Identical Verdict = "identical"  // bit-identical
	Within    Verdict = "within"     // differs within the tolerance
	Differs   Verdict = "differs"    // differs, and no limit applies
	Beyond    Verdict = "beyond"     // exceeds the tolerance, or differs although it must not
	NotFinite Verdict = "not_finite" // has NaN or infinite values
)

// Summary is the verdict on a stored measurement.
type Summary struct {
	ID        string    `json:"id"`
	Time      time.Time `json:"time"`
	Source    Source    `json:"source"`
	Subject   string    `json:"subject"`
	Reference string    `json:"reference"`
	Verdict   Verdict   `json:"verdict"`
	Headline  string    `json:"headline"`
	Fix       string    `json:"fix,omitempty"`
	Command   string    `json:"command,omitempty"`

	Visibility Visibility `json:"visibility,omitempty"` // of the worst image
	Method     string     `json:"method,omitempty"`     // of a rendering
}

// Report is a measurement with its verdicts.
type Report struct {
	Summary
	Axis      string        `json:"axis"` // step or tensor
	Limit     string        `json:"limit"`
	Tolerance *float64      `json:"tolerance,omitempty"` // 0 if the sides must be bit-identical
	Compared  int           `json:"compared"`
	Differing int           `json:"differing"`
	Worst     int           `json:"worst"` // index of a point
	Points    []JudgedPoint `json:"points"`

	Thresholds     string     `json:"thresholds,omitempty"` // of the visibility, in words
	Rendering      *Rendering `json:"rendering,omitempty"`
	Previews       *Previews  `json:"previews,omitempty"`
	DifferenceGain int        `json:"difference_gain,omitempty"`
}

// JudgedPoint is a point with its verdict.
type JudgedPoint struct {
	Point
	Verdict    Verdict    `json:"verdict"`
	Visibility Visibility `json:"visibility,omitempty"`
}

// Judge returns the report of a measurement that Decode has accepted.
func Judge(id string, received time.Time, m Measurement) Report {
	r := Report{
		Summary: Summary{ID: id, Time: received, Source: m.Source, Subject: m.Subject, Reference: m.Reference},
		Axis:    "step", Tolerance: m.Tolerance, Compared: m.Compared, Differing: m.Differing, Limit: m.describeLimit(),
	}
	if m.Guaranteed {
		r.Tolerance = new(0.0)
	}
	bySeverity := []Verdict{Identical, Within, Differs, Beyond, NotFinite}
	for i, p := range m.Points {
		verdict := judgePoint(p, r.Tolerance)
		r.Points = append(r.Points, JudgedPoint{p, verdict, p.visibility()})
		if p.Step == nil || i > 0 && r.Axis == "step" && *p.Step <= *m.Points[i-1].Step {
			r.Axis = "tensor"
		}
		worse := slices.Index(bySeverity, verdict) - slices.Index(bySeverity, r.Points[r.Worst].Verdict)
		if worse > 0 || worse == 0 && m.compareSeverity(p, m.Points[r.Worst]) > 0 {
			r.Worst = i
		}
	}
	r.Verdict = r.Points[r.Worst].Verdict
	r.conclude(m)
	if m.hasOnlyImages() {
		r.concludeImages(m)
	}
	return r
}

// concludeImages adds the visibility, and puts it into the headline.
func (r *Report) concludeImages(m Measurement) {
	visibility, text := m.Visibility()
	r.Thresholds = describeThresholds()
	if visibility == "" {
		return
	}
	r.Visibility = visibility
	switch {
	case m.Rendering != nil:
		r.Method, r.Rendering, r.Previews, r.DifferenceGain = m.Rendering.Method(), m.Rendering, m.Previews, DifferenceGain
		r.Headline = m.DescribeRendering()
	case r.Verdict == Identical:
		r.Headline = fmt.Sprintf("“%s” and “%s” have identical pixels.", m.Subject, m.Reference)
	default:
		tolerance := map[Verdict]string{Within: " It is within the tolerance.", Beyond: " It exceeds the tolerance."}[r.Verdict]
		r.Headline = fmt.Sprintf("The difference between “%s” and “%s” is %s.%s", m.Subject, m.Reference, text, tolerance)
		if r.Verdict == Beyond {
			r.Fix = checkSettings
		}
	}
}

const checkSettings = "Check that both sides used the same model file, seed, sampler and precision."

func judgePoint(p Point, tolerance *float64) Verdict {
	switch {
	case p.NotFinite > 0 || p.OneSided > 0:
		return NotFinite
	case p.Identical:
		return Identical
	case tolerance == nil:
		return Differs
	case p.Differing == 0 || *tolerance > 0 && p.relative() <= *tolerance:
		return Within
	}
	return Beyond
}

func (m *Measurement) describeLimit() string {
	switch {
	case m.Guaranteed:
		return "Both sides have the same numerics class, so they must be bit-identical."
	case m.Source == SourceRun:
		return "The numerics classes differ, so small differences are expected."
	case m.Tolerance == nil:
		return "No tolerance was given."
	case *m.Tolerance == 0:
		return "A tolerance of 0 allows no differing value."
	}
	return fmt.Sprintf("The tolerance is a relative L2 of %g.", *m.Tolerance)
}

// conclude writes the headline and the fix.
func (r *Report) conclude(m Measurement) {
	worst := r.Points[r.Worst]
	where := worst.Label
	if r.Axis == "step" {
		where = fmt.Sprintf("step %d", *worst.Step)
	}
	size := fmt.Sprintf("a relative L2 of %.3g", worst.relative())
	if math.IsInf(worst.relative(), 1) {
		size = "an infinite relative L2"
	}
	subject, reference := "“"+m.Subject+"”", "“"+m.Reference+"”"
	if m.Source == SourceRun {
		subject, reference = "Deployment "+m.Subject, m.Reference
	}
	differs := fmt.Sprintf("%s differs from %s", subject, reference)
	switch {
	case r.Verdict == NotFinite:
		r.Headline = fmt.Sprintf("%s or %s has NaN or infinite values in %s.", subject, reference, where)
		r.Fix = "Such values usually come from an overflow in fp16 or from a damaged model file. Try bf16, and verify the file."
	case m.Unmatched > 0 && r.Verdict != Beyond:
		r.Verdict = Differs
		if r.Tolerance != nil {
			r.Verdict = Beyond
		}
		r.Headline = fmt.Sprintf("%s: only one side has %d of the tensors or files.", differs, m.Unmatched)
		if r.Verdict == Beyond {
			r.Fix = "Save both sides with the same number of steps, or select tensors with `--tensor`."
		}
	case r.Verdict == Identical:
		r.Headline = fmt.Sprintf("%s is bit-identical to %s in %s.", subject, reference, countAll(m.Compared, r.Axis))
	case m.Differing == 0:
		r.Headline = fmt.Sprintf("%s has the same values as %s, in other data types.", subject, reference)
	case r.Verdict == Within:
		r.Headline = fmt.Sprintf("%s is within the tolerance of %s: the largest difference is %s, in %s.", subject, reference, size, where)
	case r.Verdict == Differs:
		r.Headline = fmt.Sprintf("%s by at most %s, in %s.", differs, size, where)
	case m.Guaranteed:
		r.Headline = fmt.Sprintf("%s although it must be bit-identical: %s has %s.", differs, where, size)
		r.Fix, r.Command = "Compare the copies of the model's file with `distorch models verify`. If they are equal, check each machine's kernels.", "distorch verify"
	default:
		r.Headline = fmt.Sprintf("%s by more than the tolerance: %s has %s.", differs, where, size)
		r.Fix = checkSettings + " The first " + r.Axis + " that differs shows where they diverge."
	}
}

func countAll(n int, noun string) string {
	if n == 1 {
		return "the one compared " + noun
	}
	return "all " + plaintext.Count(n, "compared "+noun)
}
