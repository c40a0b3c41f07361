// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensor

import (
	"encoding/binary"
	"fmt"
	"math"
)

// Blocks of I4_H, I4S_H and I6S_H hold the int8 codes of an I8_H block in 4 or 6 bits. They consist of:
//   - the float32 scale of the row
//   - in I4S and I6S, one F8_E4M3 scale per 16 codes
//   - the low four bits of all codes, with the even code in the low nibble
//   - in I6S, the high two bits, with four codes per byte from the lowest bits on
//
// An I4 code is the int8 code in two's complement. I4S and I6S codes are levels from -8 to 7 and from -32 to 31.
// Their int8 code is level·scale, rounded to float32, then to the nearest integer with ties to even, and clamped
// to ±127.

// relativeCodes has the int8 code of each level from -32 on, indexed by the bits of the scale. It is 0 if the
// scale is NaN.
var relativeCodes = func() (out [256][64]int8) {
	for s := range out {
		for i := range out[s] {
			v := float64(float32(i-32) * f8E4M3.f32[s])
			if !math.IsNaN(v) {
				out[s][i] = int8(math.RoundToEven(max(-127, min(127, v))))
			}
		}
	}
	return out
}()

// Int8Blocks returns the int8 block type to which a 4-bit or 6-bit type decodes. It returns d itself for other
// types.
func (d DType) Int8Blocks() DType {
	switch d {
	case I4H16, I4SH16, I6SH16:
		return I8H16
	case I4H64, I4SH64, I6SH64:
		return I8H64
	case I4H256, I4SH256, I6SH256:
		return I8H256
	}
	return d
}

// ToInt8Blocks converts blocks of d to blocks of d.Int8Blocks.
func ToInt8Blocks(dst, src []byte, d DType) error {
	_, from := d.Block()
	codes, to := d.Int8Blocks().Block()
	if d.Int8Blocks() == d || len(src)%from != 0 || len(dst) != len(src)/from*to {
		return fmt.Errorf("make int8 codes of %v: %d bytes are not those of %d", d, len(dst), len(src))
	}
	for ; len(src) > 0; dst, src = dst[to:], src[from:] {
		copy(dst, src[:4])
		int8Codes(dst[4:4+codes], src[4:from], d)
	}
	return nil
}

// int8Codes writes the int8 codes of a block without its scale.
func int8Codes(dst, src []byte, d DType) {
	n := len(dst)
	switch d {
	case I4H16, I4H64, I4H256:
		for i, b := range src[:n/2] {
			dst[2*i], dst[2*i+1] = byte(int8(b<<4)>>4), byte(int8(b)>>4)
		}
	case I4SH16, I4SH64, I4SH256:
		for g, s := range src[:n/16] {
			codes := (*[16]int8)(relativeCodes[s][24:])
			out, low := (*[16]byte)(dst[16*g:]), (*[8]byte)(src[n/16+8*g:])
			for i, b := range low {
				out[2*i], out[2*i+1] = byte(codes[b&15]), byte(codes[b>>4])
			}
		}
	default:
		for g, s := range src[:n/16] {
			codes := &relativeCodes[s]
			out, low, high := (*[16]byte)(dst[16*g:]), (*[8]byte)(src[n/16+8*g:]), (*[4]byte)(src[n/16+n/2+4*g:])
			for i, b := range low {
				h := high[i/2] >> (i % 2 * 4)
				out[2*i], out[2*i+1] = byte(codes[b&15|h&3<<4]), byte(codes[b>>4|h>>2&3<<4])
			}
		}
	}
}

func expandNarrow(dst []float32, src []byte, d DType) {
	var buf [256]byte
	codes := buf[:len(dst)]
	int8Codes(codes, src[4:], d)
	DequantiseInt8(dst, codes, math.Float32frombits(binary.LittleEndian.Uint32(src)), len(dst))
}
