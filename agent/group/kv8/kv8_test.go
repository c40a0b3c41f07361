// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package kv8

import (
	"bytes"
	"encoding/binary"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
)

// heads are some of all sizes, with zeros, an infinity and numbers that are none.
func heads(wide, element int) []byte {
	const count = 60
	random := rand.New(rand.NewPCG(1, 2))
	out := make([]byte, count*wide*element)
	for k := range count * wide {
		bits := math.Float32bits(float32(random.NormFloat64() * math.Pow(2, float64(k/wide*4-120))))
		switch head := k / wide; {
		case head == 7, random.IntN(50) == 0:
			bits = 0
		case head == 50 && k%wide == 3:
			bits = 0xff800000
		case head == 51 && k%wide == 5:
			bits = 0x7fc10000
		case head == 52:
			bits = 0x7f000000 // so large that few are larger
		}
		if element == 2 {
			binary.LittleEndian.PutUint16(out[2*k:], uint16(bits>>16))
		} else {
			binary.LittleEndian.PutUint32(out[4*k:], bits)
		}
	}
	return out
}

// What a member keeps of its own rows is what the others make of their 8 bits, and no element
// is off by more than half a code and its rounding.
func TestNarrow(t *testing.T) {
	for _, x := range []struct{ wide, element int }{{24, 2}, {128, 2}, {16, 2}, {40, 4}, {64, 4}} {
		was := heads(x.wide, x.element)
		count := len(was) / x.wide / x.element
		own, sent, got := bytes.Clone(was), make([]byte, (x.wide+2)*count), make([]byte, len(was))
		Narrow(sent, own, x.wide, x.element)
		Widen(got, sent, x.wide, x.element)
		if !bytes.Equal(got, own) {
			t.Errorf("%+v: others get other values than the member keeps", x)
		}
		for h := range count {
			most := 0.0
			for k := range x.wide {
				most = max(most, math.Abs(float64(valueAt(was, h*x.wide+k, x.element))))
			}
			for k := h * x.wide; k < (h+1)*x.wide; k++ {
				before, after := float64(valueAt(was, k, x.element)), float64(valueAt(own, k, x.element))
				off := math.Abs(after - before)
				if h == 50 || h == 51 {
					if !math.IsNaN(after) {
						t.Errorf("%+v: %g beside what is no number", x, after)
					}
				} else if !(off <= most*0.011) && most > 1e-34 {
					t.Errorf("%+v, head %d: %g is %g, of at most %g", x, h, before, after, most)
				}
			}
		}
	}
}

// quantiseHead is the reference for one head of bf16. It returns the bytes to send, and their dequantised values.
func quantiseHead(head []byte) (sent, values []byte) {
	largest := float32(0)
	for k := range len(head) / 2 {
		largest = max(largest, float32(math.Abs(float64(valueAt(head, k, 2)))))
	}
	scale := uint32(noScale)
	if largest <= math.MaxFloat32 {
		scale = (math.Float32bits(largest/127) + 0xffff) >> 16
	}
	codes, values := make([]byte, len(head)/2), make([]byte, len(head))
	if scale != 0 && scale != noScale {
		for k := range codes {
			codes[k] = byte(int8(math.RoundToEven(float64(valueAt(head, k, 2) / math.Float32frombits(scale<<16)))))
		}
	}
	expand(values, codes, scale, 2)
	return append(binary.LittleEndian.AppendUint16(nil, uint16(scale)), codes...), values
}

// Widths that are multiples of block use this CPU's kernels if it has any. The others use pure Go.
func TestEveryInstructionSetMatchesTheReference(t *testing.T) {
	for _, wide := range []int{block, 4 * block, 8 * block, block + 1, 8*block - 1} {
		for head := range slices.Chunk(heads(wide, 2), 2*wide) {
			wantSent, want := quantiseHead(head)
			own, sent, received := bytes.Clone(head), make([]byte, scaleBytes+wide), make([]byte, 2*wide)
			Narrow(sent, own, wide, 2)
			Widen(received, sent, wide, 2)
			if !bytes.Equal(sent, wantSent) {
				t.Fatalf("head %x is sent as %x, want %x", head, sent, wantSent)
			}
			if !bytes.Equal(own, want) || !bytes.Equal(received, want) {
				t.Fatalf("head %x is kept as %x and received as %x, want %x", head, own, received, want)
			}
		}
	}
}

func BenchmarkNarrow(b *testing.B) {
	const wide, count = 128, 24 * 512
	x := make([]byte, 2*wide*count)
	random := rand.New(rand.NewPCG(1, 2))
	for k := range wide * count {
		binary.LittleEndian.PutUint16(x[2*k:], uint16(math.Float32bits(float32(random.NormFloat64()))>>16))
	}
	sent := make([]byte, (wide+2)*count)
	b.Run("narrow", func(b *testing.B) {
		b.SetBytes(int64(len(x)))
		for b.Loop() {
			Narrow(sent, x, wide, 2)
		}
	})
	b.Run("widen", func(b *testing.B) {
		b.SetBytes(int64(len(x)))
		for b.Loop() {
			Widen(x, sent, wide, 2)
		}
	})
}
