// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package statecodec

import (
	"encoding/binary"
	"hash/crc32"
	"math"
	"math/bits"
	"math/rand/v2"
	"slices"
	"testing"
)

const testWidth = 192

// drawRows returns nearly normal values that are the same on every architecture.
func drawRows(rows, width int) []float32 {
	rng, v := rand.NewPCG(1, 2), make([]float32, rows*width)
	for i := range v {
		sum := -6 << 20
		for range 12 {
			sum += int(rng.Uint64() >> 44)
		}
		v[i] = float32(sum) / (1 << 20)
	}
	return v
}

// roundTrip returns the coded tile and the new copy. A nil base is zero.
func roundTrip(x, base []float32, width, codeBits int) (words []uint32, decoded []float32) {
	c := New(width, codeBits, Portable())
	words, decoded = make([]uint32, c.Words()), make([]float32, len(x))
	copy(decoded, base)
	scratch, view := slices.Repeat([]float32{float32(math.NaN())}, c.ScratchLen()), Rows{F32: decoded, Stride: width}
	c.Encode(words, Rows{F32: x, Stride: width}, view, len(x)/width, scratch)
	c.Decode(view, words, view, len(x)/width, scratch)
	return words, decoded
}

// measureError returns the relative RMS error, and the slope of got over want.
func measureError(got, want []float32) (relative, slope float64) {
	var squares, products, energy float64
	for i := range want {
		g, w := float64(got[i]), float64(want[i])
		squares, products, energy = squares+(g-w)*(g-w), products+g*w, energy+w*w
	}
	return math.Sqrt(squares / energy), products / energy
}

func TestErrorIsThatOfLloydMaxWithoutBias(t *testing.T) {
	x := drawRows(tileRows, testWidth)
	for codeBits, distortion := range map[int]float64{2: 0.1175, 3: 0.03455, 4: 0.0095, 5: 0.0025, 6: 0.00064} {
		_, decoded := roundTrip(x, nil, testWidth, codeBits)
		relative, slope := measureError(decoded, x)
		if limit := 1.02 * math.Sqrt(distortion/(1-distortion)); !(relative < limit) || math.Abs(slope-1) > 0.002 {
			t.Errorf("%d bits: error %.4f and slope %.4f, want at most %.4f and 1", codeBits, relative, slope, limit)
		}
	}
}

// A change of these checksums is a new format and a new numerics class.
func TestFormatIsStable(t *testing.T) {
	for codeBits, want := range map[int]uint32{2: 0xabfc052c, 3: 0x107f74ad, 4: 0x152dbec3, 5: 0x560add24, 6: 0x76255d63} {
		words, decoded := roundTrip(drawRows(200, 150), nil, 150, codeBits)
		sum := crc32.NewIEEE()
		binary.Write(sum, binary.LittleEndian, words)
		binary.Write(sum, binary.LittleEndian, decoded)
		if got := sum.Sum32(); got != want {
			t.Errorf("%d bits: checksum %#08x, want %#08x", codeBits, got, want)
		}
	}
}

func TestSizeAtThreeBits(t *testing.T) {
	for _, width := range []int{128, 1536, 5120} {
		// K and V in bf16 take one word per value of the state.
		if ratio := float64(New(width, 3, Portable()).Words()) / float64(tileRows*width); ratio > 0.112 {
			t.Errorf("width %d: %.4f of the bytes of K and V", width, ratio)
		}
	}
}

func TestMassiveValuesDoNotDisturbOthers(t *testing.T) {
	x := drawRows(tileRows, testWidth)
	isMassive := func(i int) bool { return i/testWidth%64 == 9 || i%testWidth < 4 }
	for i := range x {
		if i%testWidth < 4 {
			x[i] = 1000 + 300*x[i]
		} else if isMassive(i) {
			x[i] *= 1000
		}
	}
	_, decoded := roundTrip(x, nil, testWidth, 3)
	for i := range x {
		if i/testWidth%64 == 9 && decoded[i] != roundBF16(x[i]) {
			t.Fatalf("value %d of a massive row is %v, want %v", i, decoded[i], roundBF16(x[i]))
		}
		if isMassive(i) {
			x[i], decoded[i] = 0, 0
		}
	}
	if relative, _ := measureError(decoded, x); !(relative < 0.2) {
		t.Errorf("the other values have an error of %.3f", relative)
	}
}

func TestRowOffsetsAreNotClipped(t *testing.T) {
	x, offsets := drawRows(tileRows, testWidth), drawRows(tileRows, 1)
	for i := range x {
		x[i] += 3 * offsets[i/testWidth]
	}
	_, decoded := roundTrip(x, nil, testWidth, 3)
	if relative, _ := measureError(decoded, x); !(relative < 0.22) {
		t.Errorf("error %.3f", relative)
	}
}

func TestPartialAndConstantTiles(t *testing.T) {
	for _, rows := range []int{1, 4, 5, 6, 129, tileRows} {
		for _, width := range []int{1, 63, 65, 320, 321} {
			x := drawRows(rows, width)
			if _, decoded := roundTrip(x, x, width, 3); !slices.Equal(decoded, x) {
				t.Errorf("%d×%d: a zero difference changes the copy", rows, width)
			}
			// A group that is mostly padding must converge like full groups, which reach about 0.02.
			var base []float32
			for range 6 {
				_, base = roundTrip(x, base, width, 2)
			}
			if relative, _ := measureError(base, x); !(relative < 0.03) {
				t.Errorf("%d×%d: error %.3f after six differences", rows, width, relative)
			}
			constant := slices.Repeat([]float32{0.7}, len(x))
			_, decoded := roundTrip(constant, nil, width, 3)
			if relative, _ := measureError(decoded, constant); !(relative < 0x1p-8) {
				t.Errorf("%d×%d: a constant has an error of %.4f", rows, width, relative)
			}
		}
	}
}

func TestMagnitudeDoesNotMatter(t *testing.T) {
	for exponent := -149; exponent < 45; exponent += 4 {
		x := drawRows(32, groupSize)
		for i := range x {
			x[i] = float32(math.Ldexp(float64(x[i]), exponent))
		}
		_, decoded := roundTrip(x, nil, groupSize, 3)
		if relative, _ := measureError(decoded, x); !(relative < 1.01) || exponent > -39 && relative > 0.2 {
			t.Errorf("2^%d: error %.3f", exponent, relative)
		}
	}
}

func TestInvalidValueMakesTheTileNaN(t *testing.T) {
	for _, invalid := range []float64{math.NaN(), math.Inf(1), math.Inf(-1), math.MaxFloat32, 0x1p50} {
		good, bad := drawRows(200, 70), drawRows(200, 70)
		bad[len(bad)-1] = float32(invalid)
		for _, pair := range [][2][]float32{{bad, good}, {good, bad}} {
			_, decoded := roundTrip(pair[0], pair[1], 70, 3)
			if i := slices.IndexFunc(decoded, func(v float32) bool { return math.Float32bits(v) != quietNaN }); i >= 0 {
				t.Errorf("with %v, value %d is %v", invalid, i, decoded[i])
			}
		}
	}
}

func TestRotateIsTheHadamardMatrix(t *testing.T) {
	for i := range uint(groupSize) {
		v := make([]float32, groupSize)
		v[i] = 1
		rotate(v, 1)
		for j, got := range v {
			if want := float32(1 - 2*(bits.OnesCount(i&uint(j))%2)); got != want {
				t.Fatalf("H[%d][%d] is %v, want %v", i, j, got, want)
			}
		}
	}
}

func TestNoAllocations(t *testing.T) {
	c := New(groupSize, 3, Portable())
	words, scratch := make([]uint32, c.Words()), make([]float32, c.ScratchLen())
	x, base := Rows{F32: drawRows(9, groupSize), Stride: groupSize}, Rows{F32: make([]float32, 9*groupSize), Stride: groupSize}
	if n := testing.AllocsPerRun(2, func() {
		c.Encode(words, x, base, 9, scratch)
		c.Decode(base, words, base, 9, scratch)
	}); n > 0 {
		t.Errorf("%v allocations", n)
	}
}

// FuzzDecode checks that any words can be decoded, and that only the tile's values are written.
func FuzzDecode(f *testing.F) {
	f.Add([]byte{0xFF}, uint8(255), uint8(63), uint8(1))
	f.Add([]byte{0}, uint8(0), uint8(0), uint8(0))
	f.Add([]byte{0x80, 0x7F, 3, 200, 17}, uint8(19), uint8(70), uint8(4))
	f.Fuzz(func(t *testing.T, pattern []byte, lastRow, lastChannel, extraBits uint8) {
		if len(pattern) == 0 {
			return
		}
		rows, width := int(lastRow)+1, int(lastChannel)+1
		c := New(width, 2+int(extraBits%5), Portable())
		words := make([]uint32, c.Words())
		for i := range 4 * len(words) {
			words[i/4] |= uint32(pattern[i%len(pattern)]) << (i % 4 * 8)
		}
		view := Rows{F32: make([]float32, tileRows*(width+1)), Stride: width + 1}
		c.Decode(view, words, view, rows, make([]float32, c.ScratchLen()))
		for i, v := range view.F32 {
			if v != 0 && (i/view.Stride >= rows || i%view.Stride == width) {
				t.Fatalf("value %d outside the tile is %v", i, v)
			}
		}
	})
}
