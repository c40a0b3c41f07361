// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package int8mul

import (
	"math"
	"unsafe"
)

// generic returns the portable reference kernels, which are written in pure Go.
func generic() *Kernels {
	return &Kernels{
		name: "generic", left: 1, columns: PanelColumns, steps: 128, excess: -1,
		tiles:    []tile{{1, tileGeneric}},
		rotate16: rotate16Generic, rotate: rotateGeneric, magnitude: magnitudeGeneric,
		codes: codesGeneric, sums: sumsGeneric,
		finish: [2]finishFunc{finishF32Generic, finishBF16Generic},
	}
}

func tileGeneric(steps int, a *byte, _ int, b *byte, c *int32, resume int) {
	sums := (*[PanelColumns]int32)(unsafe.Pointer(c))
	if resume == 0 {
		*sums = [PanelColumns]int32{}
	}
	for s := range steps {
		x, w := (*[4]int8)(unsafe.Pointer(add(a, 4*s))), (*[PanelColumns][4]int8)(unsafe.Pointer(add(b, s*panelBytes)))
		x0, x1, x2, x3 := int32(x[0]), int32(x[1]), int32(x[2]), int32(x[3])
		for j := range w {
			sums[j] += x0*int32(w[j][0]) + x1*int32(w[j][1]) + x2*int32(w[j][2]) + x3*int32(w[j][3])
		}
	}
}

func rotate16Generic(blocks int, x *float32) {
	rotateGeneric(8*blocks, x, 1)
	rotateGeneric(2*blocks, x, 4)
}

func rotateGeneric(groups int, x *float32, stride int) {
	v := unsafe.Slice(x, 4*stride*groups)
	for g := range groups {
		p := v[4*stride*g:][:4*stride]
		for i := range stride {
			a, b, c, d := p[i], p[i+stride], p[i+2*stride], p[i+3*stride]
			p[i] = 0.5 * (a + b + c - d)
			p[i+stride] = 0.5 * (a + b - c + d)
			p[i+2*stride] = 0.5 * (a - b + c + d)
			p[i+3*stride] = 0.5 * (-a + b + c + d)
		}
	}
}

func magnitudeGeneric(blocks int, x *float32) uint32 {
	top := uint32(0)
	for _, v := range unsafe.Slice(x, 16*blocks) {
		top = max(top, math.Float32bits(v)&(1<<31-1))
	}
	return top
}

func codesGeneric(blocks int, x *float32, scale float32, dst *byte) int32 {
	out := unsafe.Slice((*int8)(unsafe.Pointer(dst)), 16*blocks)
	for i, v := range unsafe.Slice(x, 16*blocks) {
		out[i] = int8(math.RoundToEven(float64(v / scale)))
	}
	return 0
}

func sumsGeneric(steps int, panel *byte, dst *int32) {
	out := (*[2][PanelColumns]int32)(unsafe.Pointer(dst))
	*out = [2][PanelColumns]int32{}
	for s := range steps {
		for j, w := range (*[PanelColumns][4]int8)(unsafe.Pointer(add(panel, s*panelBytes))) {
			w0, w1, w2, w3 := int32(w[0]), int32(w[1]), int32(w[2]), int32(w[3])
			out[0][j] += 128 * (w0 + w1 + w2 + w3)
			out[1][j] += w0*w1 + w2*w3
		}
	}
}

func finishF32Generic(rows int, c *int32, scales *float32, over *int32, columns *float32, excess *int32, bias *float32, out *byte, ldo int) {
	for i := range rows {
		dst := (*[PanelColumns]float32)(unsafe.Pointer(add(out, i*ldo)))
		for j := range dst {
			dst[j] = output(i, j, c, scales, over, columns, excess, bias)
		}
	}
}

func finishBF16Generic(rows int, c *int32, scales *float32, over *int32, columns *float32, excess *int32, bias *float32, out *byte, ldo int) {
	for i := range rows {
		dst := (*[PanelColumns]uint16)(unsafe.Pointer(add(out, i*ldo)))
		for j := range dst {
			u := math.Float32bits(output(i, j, c, scales, over, columns, excess, bias))
			dst[j] = uint16((u + 0x7fff + u>>16&1) >> 16)
		}
	}
}

func output(i, j int, c *int32, scales *float32, over *int32, columns *float32, excess *int32, bias *float32) float32 {
	sum := *at(c, i*PanelColumns+j) - *at(over, i) - *at(excess, j)
	v := float32(float32(float32(sum)**at(scales, i)) * *at(columns, j))
	if bias != nil {
		v += *at(bias, j)
	}
	if v != v {
		return math.Float32frombits(0x7FC00000)
	}
	return v
}
