// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package kv8 quantises attention keys and values to int8 and back, for sequence parallelism. Each
// head of a row has one bf16 scale and one code per element. docs/design/engines.md has the rule.
//
// agent/group imports this package, which must not import it. The result is bit-identical on every
// CPU.
package kv8

import (
	"encoding/binary"
	"math"
)

//go:generate go -C ../../../tools run ./kernelgen/kv8 -pkg kv8 -out ../agent/group/kv8/kernels_amd64.s -stubs ../agent/group/kv8/stubs_amd64.go

const (
	// scaleBytes are those of a head's scale, in front of its codes.
	scaleBytes    = 2
	infiniteScale = 0x7f80
	noScale       = 0x7fc0
	// roundBits brings a small number's integer into the lowest bits of a float32.
	roundBits = 3 << 22
)

// Narrow rounds heads of so many elements, each a bf16 or a float32, to what their 8 bits
// stand for, and writes these to dst.
func Narrow(dst, src []byte, wide, element int) {
	quick := swift && element == 2 && wide%block == 0
	for ; len(src) > 0; src, dst = src[element*wide:], dst[scaleBytes+wide:] {
		most := uint32(0)
		if quick {
			most = magnitude(src, wide) << 16
		} else {
			for k := range wide {
				most = max(most, math.Float32bits(valueAt(src, k, element))&^(1<<31))
			}
		}
		scale := uint32(noScale)
		if most>>16 < infiniteScale { // rounded up, so that no code is beyond 127
			scale = (math.Float32bits(math.Float32frombits(most)/127) + 0xffff) >> 16
		}
		binary.LittleEndian.PutUint16(dst, uint16(scale))
		by, codes := math.Float32frombits(scale<<16), dst[scaleBytes:][:wide]
		if quick && scale > 0 && scale < infiniteScale {
			narrow(codes, src, by)
			continue
		}
		for k := range codes {
			codes[k] = 0
			if scale > 0 && scale < infiniteScale {
				codes[k] = byte(math.Float32bits(float32(valueAt(src, k, element)/by) + roundBits))
			}
		}
		expand(src, codes, scale, element)
	}
}

// Widen is the way back: what the 8 bits of src stand for.
func Widen(dst, src []byte, wide, element int) {
	quick := swift && element == 2 && wide%block == 0
	for ; len(src) > 0; src, dst = src[scaleBytes+wide:], dst[element*wide:] {
		scale, codes := uint32(binary.LittleEndian.Uint16(src)), src[scaleBytes:][:wide]
		if quick && scale < infiniteScale {
			widen(dst, codes, math.Float32frombits(scale<<16))
			continue
		}
		expand(dst, codes, scale, element)
	}
}

// valueAt is element k, a bf16 or a float32.
func valueAt(b []byte, k, element int) float32 {
	if element == 2 {
		return math.Float32frombits(uint32(binary.LittleEndian.Uint16(b[2*k:])) << 16)
	}
	return math.Float32frombits(binary.LittleEndian.Uint32(b[4*k:]))
}

// expand multiplies the codes of a head by its scale. A bf16 is the nearest.
func expand(dst, codes []byte, scale uint32, element int) {
	by := math.Float32frombits(scale << 16)
	for k, c := range codes {
		bits := uint32(noScale) << 16
		if scale < infiniteScale {
			bits = math.Float32bits(float32(int8(c)) * by)
		}
		if element != 2 {
			binary.LittleEndian.PutUint32(dst[4*k:], bits)
			continue
		}
		if scale < infiniteScale {
			bits += 0x7fff + bits>>16&1
		}
		binary.LittleEndian.PutUint16(dst[2*k:], uint16(bits>>16))
	}
}
