// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package matmul

import (
	"fmt"
	"unsafe"
)

// Conv is a 3x3 convolution of channels-last frames, with one pixel of zero padding.
//
// It is an implicit GEMM. A piece of work is a band of rows, one tile wide. Its input is transposed once,
// to [row][channel][pixel], and the three kernel columns read that copy at three offsets. Each output is
// one chain of multiply-adds over kernel column, kernel row and channel, with the channel innermost.
type Conv struct {
	Type                  DType // of all operands
	Frames, Height, Width int   // of Out
	C, N                  int   // channels of X and Out
	Scale                 int   // X is first upsampled by this factor, to the nearest neighbour
	X                     []byte
	Strides               [3]int // of X's frames, rows and pixels, in elements
	W                     []byte // from PackConv
	Bias                  []byte // nil, or N elements
	Out                   []byte // contiguous
}

const (
	convTaps = 9
	// bandRows is the largest height of a piece of work.
	bandRows = 32
	// bandPixels is the width of the largest tile, with one neighbour on each side.
	bandPixels = 16
	// bandSumBytes holds a band's sums for one panel, a row of bias and a row of output.
	bandSumBytes = (bandRows*bandPixels + 2) * panelBytes
)

// PackedConvLen returns the size in bytes of a packed kernel [n,c,3,3].
func PackedConvLen(d DType, n, c int) int { return convTaps * PackedLen(d, n, c) }

// PackConv packs one panel of a kernel [n,c,3,3] into dst, which has PackedConvLen bytes. src holds only
// the panel's output channels.
func PackConv(d DType, dst, src []byte, c, panel int) {
	size, steps := d.Size(), d.Steps(c)
	dst = dst[panel*convTaps*steps*panelBytes:][:convTaps*steps*panelBytes]
	clear(dst)
	for column := 0; len(src) > 0; column++ {
		for at := 0; at < c*size; at += size {
			for tap := range convTaps {
				step := (tap%3*3+tap/3)*steps + at/4
				src = src[copy(dst[step*panelBytes+column*4+at%4:], src[:size]):]
			}
		}
	}
}

// ConvScratchLen returns the scratch bytes that Convolve needs for c input channels. It depends on neither
// the size of the frames nor the instruction set.
func ConvScratchLen(c, workers int) int { return align + workers*convWorkerBytes(c) }

// convWorkerBytes covers the sums, one gathered row, and the transposed band with its two neighbouring rows.
func convWorkerBytes(c int) int { return bandSumBytes + (1+bandRows+2)*convRowBytes(c) }

func convRowBytes(c int) int { return bandPixels * 4 * (c + c%2) }

func (c *Conv) check(scratch []byte, workers int) error {
	size := c.Type.Size()
	if min(c.Frames, c.Height, c.Width, c.C, c.N, c.Scale) < 1 || min(c.Strides[0], c.Strides[1], c.Strides[2]) < 0 ||
		len(c.X) < c.offset(c.Frames-1, c.Height-1, c.Width-1)+c.C*size || len(c.Out) < c.Frames*c.Height*c.Width*c.N*size ||
		len(c.W) < PackedConvLen(c.Type, c.N, c.C) || c.Bias != nil && len(c.Bias) < c.N*size || len(scratch) < ConvScratchLen(c.C, workers) {
		return fmt.Errorf("convolution of %d channels to %s [%d,%d,%d,%d]: invalid size or short buffer (bytes: x %d, w %d, bias %d, out %d, scratch %d)",
			c.C, c.Type, c.Frames, c.Height, c.Width, c.N, len(c.X), len(c.W), len(c.Bias), len(c.Out), len(scratch))
	}
	return nil
}

// offset returns the position in X, in bytes, of a pixel of the upsampled input.
func (c *Conv) offset(frame, y, x int) int {
	return (frame*c.Strides[0] + y/c.Scale*c.Strides[1] + x/c.Scale*c.Strides[2]) * c.Type.Size()
}

// band is one piece of a convolution: a rectangle of output pixels, and a worker's scratch.
type band struct {
	*Conv
	k                          *Kernels
	frame, y, x, rows, pixels  int
	sums, gathered, transposed *byte
}

// Convolve computes c with scratch of ConvScratchLen bytes. The output must not overlap the input. It is
// bit-identical for every par and instruction set.
func (k *Kernels) Convolve(par Par, c *Conv, scratch []byte) error {
	if err := c.check(scratch, par.Workers()); err != nil {
		return err
	}
	base := unsafe.SliceData(scratch)
	base = add(base, int(-uintptr(unsafe.Pointer(base))&(align-1)))
	tile := k.TileRows()
	across, down := (c.Width+tile-1)/tile, (c.Height+bandRows-1)/bandRows
	finish := run{k: k, Linear: &Linear{N: c.N, Bias: c.Bias, BiasType: c.Type, Out: Matrix{c.Out, c.N}, OutType: c.Type}}
	par.Do(c.Frames*down*across, func(worker, i int) {
		row := i / across % down
		b := band{Conv: c, k: k, frame: i / across / down, y: row * c.Height / down, x: i % across * tile}
		b.rows, b.pixels = (row+1)*c.Height/down-b.y, min(tile, c.Width-b.x)
		b.sums = add(base, worker*convWorkerBytes(c.C))
		b.gathered = add(b.sums, bandSumBytes)
		b.transposed = add(b.gathered, convRowBytes(c.C))
		b.transpose()
		for column := 0; column < c.N; column += PanelColumns {
			b.multiply(column)
			for y := range b.rows {
				finish.store((b.frame*c.Height+b.y+y)*c.Width+b.x, b.pixels, column, b.sumsAt(y, 0), add(b.gathered, -2*panelBytes))
			}
		}
	})
	return nil
}

func (b *band) sumsAt(y, x int) *float32 {
	return (*float32)(unsafe.Pointer(add(b.sums, (y*b.pixels+x)*panelBytes)))
}

// transpose copies the band's input and its neighbours to [row][channel][pixel].
func (b *band) transpose() {
	width, pixelBytes := b.k.TileRows()+2, b.C*b.Type.Size()
	rowBytes := 4 * width * b.k.LeftWords(b.Type, b.C)
	gathered := unsafe.Slice(b.gathered, width*pixelBytes)
	clear(gathered) // pixels outside the frame stay zero
	left := b.x - 1
	for row := range b.rows + 2 {
		dst, y := add(b.transposed, row*rowBytes), b.y+row-1
		src, stride := b.gathered, pixelBytes
		switch {
		case y < 0 || y >= b.Height:
			clear(unsafe.Slice(dst, rowBytes))
			continue
		case b.Scale == 1 && left >= 0 && left+width <= b.Width:
			src, stride = &b.X[b.offset(b.frame, y, left)], b.Strides[2]*b.Type.Size()
		case row == 0 || y%b.Scale == 0: // otherwise the previous row had the same pixels
			for x := max(left, 0); x < min(left+width, b.Width); x++ {
				copy(gathered[(x-left)*pixelBytes:], b.X[b.offset(b.frame, y, x):][:pixelBytes])
			}
		}
		b.k.mover.pack(b.Type, b.Type == BF16 && b.k.expand, dst, width, src, stride, width, b.C)
	}
}

// multiply computes the band's sums for the panel that starts at an output channel.
func (b *band) multiply(column int) {
	steps, lda := b.Type.Steps(b.C), 4*(b.k.TileRows()+2)
	stepBytes := lda * b.k.leftPerStep(b.Type)
	panel := &b.W[column/PanelColumns*convTaps*steps*panelBytes]
	for x := 0; x < b.pixels; {
		t := b.k.tileFor(b.pixels - x)
		extend, slice := t.f32, b.k.sliceF32
		if b.Type == BF16 {
			extend, slice = t.bf16, b.k.sliceBF16
		}
		for kx := range 3 {
			for at := 0; at < 3*steps; at += slice {
				for col := 0; col < min(PanelColumns, b.N-column); col += t.columns {
					w := add(panel, (kx*3*steps+at)*panelBytes+col*4)
					for y := range b.rows {
						extend(min(slice, 3*steps-at), add(b.transposed, (y*steps+at)*stepBytes+(x+kx)*4), lda, w, panelBytes,
							addF32(b.sumsAt(y, x), col*4), panelBytes, min(kx+at, 1), uintptr(unsafe.Pointer(w)), 0)
					}
				}
			}
		}
		x += t.rows
	}
}
