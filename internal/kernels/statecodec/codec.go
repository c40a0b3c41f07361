// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statecodec

import "math"

const (
	tileRows  = 256
	outliers  = 4  // rows per tile that are not quantised
	groupSize = 64 // channels that are rotated together
	quietNaN  = 0x7FC00000
)

// Codec encodes and decodes tiles of one width. It is immutable, and its methods do not allocate.
type Codec struct {
	kernels             *Kernels
	width, padded, bits int
	levels, thresholds  Table
}

// New returns a codec for rows of width ≥ 1 channels, with 2 to 6 bits per code.
func New(width, bits int, kernels *Kernels) *Codec {
	c := &Codec{kernels: kernels, width: width, padded: (width + groupSize - 1) / groupSize * groupSize, bits: bits}
	c.levels, c.thresholds = buildTables(bits)
	return c
}

// Rows is a view of the rows of a tile. Only the state that is encoded may be stored as bf16.
type Rows struct {
	F32    []float32
	BF16   []uint16 // replaces F32 unless it is nil
	Stride int      // elements from one row to the next
}

// Words returns the size of a coded tile in 32-bit words.
func (c *Codec) Words() int {
	return outliers + (tileRows+(2+outliers)*c.padded)/2 + tileRows*c.rowWords()
}

// rowWords returns the size of one row's bit planes.
func (c *Codec) rowWords() int { return c.padded / 32 * c.bits }

// ScratchLen returns the number of scratch elements that one call of Encode or Decode needs.
func (c *Codec) ScratchLen() int { return (2 + sumDepth) * c.padded }

// fields holds the parts of a coded tile.
type fields struct {
	index, planes     []uint32
	gain, mean, scale bf16Pairs
	outlier           [outliers]bf16Pairs
}

func (c *Codec) splitFields(words []uint32) (f fields) {
	f.index = takeFront(&words, outliers)
	f.gain = takeFront(&words, tileRows/2)
	f.mean = takeFront(&words, c.padded/2)
	f.scale = takeFront(&words, c.padded/2)
	for k := range f.outlier {
		f.outlier[k] = takeFront(&words, c.padded/2)
	}
	f.planes = takeFront(&words, tileRows*c.rowWords())
	return f
}

// takeFront removes the first n elements from *s and returns them.
func takeFront[T any](s *[]T, n int) []T {
	front := (*s)[:n:n]
	*s = (*s)[n:]
	return front
}

// bf16Pairs holds two bf16 values per word.
type bf16Pairs []uint32

// store rounds the finite values v to bf16 in place, and stores them.
func (p bf16Pairs) store(v []float32) {
	for i := range p {
		v[2*i], v[2*i+1] = roundBF16(v[2*i]), roundBF16(v[2*i+1])
		p[i] = math.Float32bits(v[2*i])>>16 | math.Float32bits(v[2*i+1])
	}
}

func (p bf16Pairs) load(dst []float32) {
	for i, word := range p {
		dst[2*i], dst[2*i+1] = math.Float32frombits(word<<16), math.Float32frombits(word&^0xFFFF)
	}
}

// roundBF16 rounds a finite value to nearest even.
func roundBF16(x float32) float32 {
	u := math.Float32bits(x)
	return math.Float32frombits((u + 0x7FFF + u>>16&1) &^ 0xFFFF)
}
