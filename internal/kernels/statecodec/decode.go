// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statecodec

// Decode writes the copy, base, plus the coded difference to dst, for a tile of 1 to 256 rows.
// dst may be base. It accepts any content of words.
func (c *Codec) Decode(dst Rows, words []uint32, base Rows, rows int, scratch []float32) {
	f, k := c.splitFields(words), c.kernels
	mean, scale, d := takeFront(&scratch, c.padded), takeFront(&scratch, c.padded), takeFront(&scratch, c.padded)
	var gain [tileRows]float32
	f.gain.load(gain[:])
	f.mean.load(mean)
	f.scale.load(scale)
	whole := c.width / groupSize * groupSize
	for r := range rows {
		planes := takeFront(&f.planes, c.rowWords())
		if outlier := f.findOutlier(r); outlier != nil {
			outlier.load(d)
		} else {
			k.Dequantise(d, planes, &c.levels, c.bits)
			k.Rotate(d, 1)
			k.Denormalise(d, scale, mean, gain[r])
		}
		to, from := dst.F32[r*dst.Stride:][:c.width], base.F32[r*base.Stride:][:c.width]
		k.Add(to[:whole], from, d)
		add(to[whole:], from[whole:], d[whole:])
	}
}

// findOutlier returns the unquantised values of a row, or nil if the row is quantised.
func (f *fields) findOutlier(row int) (values bf16Pairs) {
	for k, index := range f.index {
		if int(index%tileRows) == row {
			values = f.outlier[k]
		}
	}
	return values
}
