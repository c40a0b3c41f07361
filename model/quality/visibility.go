// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"cmp"
	"encoding/binary"
	"fmt"
	"math"
	"slices"

	"github.com/distorch/distorch/model/compare"
	"github.com/distorch/distorch/model/tensor"
)

// Visibility estimates whether a viewer sees the difference between two images. It is empty for
// data that is no image.
type Visibility string

// Visibilities.
const (
	NotVisible      Visibility = "not_visible"
	SlightlyVisible Visibility = "slightly_visible"
	ClearlyVisible  Visibility = "clearly_visible"
)

// The thresholds are rules of thumb. docs/reference/compare.md documents them.
const (
	minNotVisibleDB      = 40
	minSlightlyVisibleDB = 30
	// regionMarginDB is how far below a threshold the worst region may be. The PSNR of a whole image
	// hides a small object that has changed.
	regionMarginDB = 10
	regionPixels   = 16 // the side of a region
)

// words returns the visibility as a part of a sentence.
func (v Visibility) words() string {
	return map[Visibility]string{NotVisible: "not visible", SlightlyVisible: "slightly visible", ClearlyVisible: "clearly visible"}[v]
}

func describeThresholds() string {
	return fmt.Sprintf("As a rule of thumb, a difference is not visible from a PSNR of %d dB, and slightly visible from %d dB. The worst region of %d×%[3]d pixels may be %[4]d dB lower.",
		minNotVisibleDB, minSlightlyVisibleDB, regionPixels, regionMarginDB)
}

// judgedDB returns the figure that the thresholds apply to. It is infinite for equal images.
func (p Point) judgedDB() float64 {
	if p.PSNR == nil || p.RegionPSNR == nil {
		return math.Inf(1)
	}
	return min(*p.PSNR, *p.RegionPSNR+regionMarginDB)
}

func (p Point) visibility() Visibility {
	switch db := p.judgedDB(); {
	case !p.Image:
		return ""
	case db >= minNotVisibleDB:
		return NotVisible
	case db >= minSlightlyVisibleDB:
		return SlightlyVisible
	}
	return ClearlyVisible
}

// compareVisibility orders points from the least visible difference to the most visible one.
func compareVisibility(a, b Point) int { return cmp.Compare(b.judgedDB(), a.judgedDB()) }

// Visibility returns the verdict on the worst image, and the verdict in words with its figures. Both
// are empty unless all points are images, and both sides have every image.
func (m *Measurement) Visibility() (v Visibility, text string) {
	if !m.hasOnlyImages() || m.Unmatched > 0 {
		return "", ""
	}
	worst := slices.MaxFunc(m.Points, compareVisibility)
	v = worst.visibility()
	if math.IsInf(worst.judgedDB(), 1) {
		return v, v.words()
	}
	text = fmt.Sprintf("PSNR %.1f dB", *worst.PSNR)
	if worst.judgedDB() < *worst.PSNR {
		text += fmt.Sprintf(", worst region %.1f dB", *worst.RegionPSNR)
	}
	if len(m.Points) > 1 {
		text = worst.Label + ": " + text
	}
	return v, v.words() + " (" + text + ")"
}

func (m *Measurement) hasOnlyImages() bool {
	return len(m.Points) > 0 && !slices.ContainsFunc(m.Points, func(p Point) bool { return !p.Image })
}

// AddImage is Add for two images. regionPSNR is the result of WorstRegionPSNR.
func (m *Measurement) AddImage(label string, step *int, r compare.Result, regionPSNR compare.Float) {
	m.Add(label, step, r)
	p := &m.Points[len(m.Points)-1]
	p.Image, p.RegionPSNR = true, finite(regionPSNR)
}

// WorstRegionPSNR returns the lowest PSNR in dB among the regions of two images. Both must have the
// same shape [channels,height,width] and the same type, U8 or U16. The last region of a row or column
// includes the remainder, so that no region consists of a few pixels.
func WorstRegionPSNR(images compare.Pair) (compare.Float, error) {
	shape, size := images.A.Shape, images.A.DType.Size()
	height, width := int(shape[1]), int(shape[2])
	rows, columns := max(1, height/regionPixels), max(1, width/regionPixels)
	squares, counts := make([]float64, rows*columns), make([]float64, rows*columns)
	a, b := make([]byte, width*size), make([]byte, width*size)
	value := func(line []byte, x int) float64 {
		if images.A.DType == tensor.U16 {
			return float64(binary.LittleEndian.Uint16(line[2*x:]))
		}
		return float64(line[x])
	}
	for line := range int(shape[0]) * height {
		offset := int64(line) * int64(len(a))
		if err := cmp.Or(images.A.Read(a, offset), images.B.Read(b, offset)); err != nil {
			return 0, err
		}
		first := min(line%height/regionPixels, rows-1) * columns
		for x := range width {
			region, d := first+min(x/regionPixels, columns-1), value(a, x)-value(b, x)
			squares[region] += d * d
			counts[region]++
		}
	}
	worst := 0.0
	for i, sum := range squares {
		worst = max(worst, sum/counts[i])
	}
	return compare.Float(10 * math.Log10(images.A.Peak*images.A.Peak/worst)), nil
}
