// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statecodec

import (
	"math"
	"math/bits"
)

const (
	maxEnergy    = 0x1p100
	negligible   = 0x1p-40 // a smaller scale or energy counts as zero
	rowRMS       = 128     // of a row before it is rounded and rotated
	sumDepth     = 9       // partial sums that a pairwise sum of 256 rows holds at once
	channelSigns = uint64(0x9E3779B97F4A7C15)
)

// encoder is the state of one call of Encode. Every pass computes the differences again, which keeps
// the scratch memory at a few rows.
type encoder struct {
	*Codec
	x, base       Rows
	rows          int
	out           fields
	isOrdinary    [tileRows]bool
	mean, inverse []float32
	work          []float32 // sumDepth rows
}

// Encode writes the coded difference between the state x and its copy, base, for a tile of 1 to 256 rows.
func (c *Codec) Encode(words []uint32, x, base Rows, rows int, scratch []float32) {
	e := encoder{Codec: c, x: x, base: base, rows: rows, out: c.splitFields(words)}
	e.mean, e.inverse = takeFront(&scratch, c.padded), takeFront(&scratch, c.padded)
	e.work = takeFront(&scratch, sumDepth*c.padded)
	if !e.encodeOutliers() {
		for i := range c.Words() {
			words[i] = quietNaN | quietNaN>>16
		}
		return
	}
	e.encodeChannels()
	var gain [tileRows]float32
	for r := range gain {
		gain[r] = e.encodeRow(takeFront(&e.out.planes, c.rowWords()), r)
	}
	e.out.gain.store(gain[:])
}

// loadDifference writes row r of x − base, padded with zeros.
func (e *encoder) loadDifference(d []float32, r int) {
	if r >= e.rows {
		clear(d)
		return
	}
	base, whole := e.base.F32[r*e.base.Stride:][:e.width], e.width/groupSize*groupSize
	if e.x.BF16 != nil {
		x := e.x.BF16[r*e.x.Stride:][:e.width]
		e.kernels.SubtractBF16(d[:whole], x, base)
		subtractBF16(d[whole:e.width], x[whole:], base[whole:])
	} else {
		x := e.x.F32[r*e.x.Stride:][:e.width]
		e.kernels.Subtract(d[:whole], x, base)
		subtract(d[whole:e.width], x[whole:], base[whole:])
	}
	clear(d[e.width:])
}

// encodeOutliers stores the rows with the largest energy, and marks the others as ordinary. It returns
// false if a row's energy is NaN or too large.
func (e *encoder) encodeOutliers() bool {
	d := e.work[:e.padded]
	var energy [tileRows]float32
	for r := range e.rows {
		e.loadDifference(d, r)
		energy[r], e.isOrdinary[r] = e.sumProducts(d, d, d), true
		if !(energy[r] < maxEnergy) {
			return false
		}
	}
	for k := range outliers {
		largest := 0
		for r := range energy {
			if energy[r] > energy[largest] {
				largest = r
			}
		}
		energy[largest], e.isOrdinary[largest] = -1, false
		e.out.index[k] = uint32(largest)
		e.loadDifference(d, largest)
		e.out.outlier[k].store(d)
	}
	return true
}

// encodeChannels stores the mean and the scale of each channel, and sets e.mean and e.inverse.
func (e *encoder) encodeChannels() {
	weight := 1 / float32(max(e.rows-outliers, 1))
	for i, sum := range e.sumRows(e.work, 0, 1, nil) {
		e.mean[i] = sum * weight
	}
	e.out.mean.store(e.mean)
	scale := e.sumRows(e.work, 0, 1, e.mean)
	for i, sum := range scale {
		fill := float32(min(e.width-i/groupSize*groupSize, groupSize)) / groupSize
		s := roundBF16(sqrt(sum * weight * fill))
		if s < negligible {
			scale[i], e.inverse[i] = 0, 0
			continue
		}
		if channelSigns>>(i%groupSize)&1 != 0 {
			s = -s
		}
		scale[i], e.inverse[i] = s, 1/s
	}
	e.out.scale.store(scale)
}

// sumRows returns the pairwise sum of the ordinary rows among first, first+step and so on, in the first
// row of stack. Unless mean is nil, it sums the squared deviations from mean.
func (e *encoder) sumRows(stack []float32, first, step int, mean []float32) []float32 {
	sum := stack[:e.padded]
	switch {
	case step < tileRows && first < e.rows:
		e.sumRows(stack, first, 2*step, mean)
		e.kernels.Add(sum, sum, e.sumRows(stack[e.padded:], first+step, 2*step, mean))
	case e.isOrdinary[first]:
		e.loadDifference(sum, first)
		if mean != nil {
			e.kernels.SquareDeviation(sum, mean)
		}
	default:
		clear(sum)
	}
	return sum
}

// sumProducts returns the pairwise sum of a·b. It overwrites terms, which may be a or b.
func (e *encoder) sumProducts(terms, a, b []float32) float32 {
	e.kernels.Multiply(terms, a, b)
	for len(terms) > groupSize {
		half := 1 << (bits.Len(uint(len(terms)-1)) - 1)
		e.kernels.Add(terms[:len(terms)-half], terms, terms[half:])
		terms = terms[:half]
	}
	return e.kernels.SumGroup(terms)
}

// encodeRow writes the bit planes of row r, and returns its gain.
func (e *encoder) encodeRow(planes []uint32, r int) float32 {
	k, y, terms := e.kernels, e.work[:e.padded], e.work[e.padded:2*e.padded]
	var energy float32
	if e.isOrdinary[r] {
		e.loadDifference(y, r)
		k.Normalise(y, e.mean, e.inverse)
		energy = e.sumProducts(terms, y, y)
	}
	if energy < negligible {
		// The code of zero has every bit but the highest.
		for i := range planes {
			planes[i] = math.MaxUint32
		}
		for i := e.bits - 1; i < len(planes); i += e.bits {
			planes[i] = 0
		}
		return 0
	}
	factor := 1 / sqrt(energy*(1/float32(e.padded))) * rowRMS
	k.Rotate(y, factor)
	k.Quantise(y, planes, &e.thresholds, e.bits)
	k.Dequantise(terms, planes, &e.levels, e.bits)
	return energy * factor / e.sumProducts(terms, terms, y)
}

func sqrt(x float32) float32 { return float32(math.Sqrt(float64(x))) }
