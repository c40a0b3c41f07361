// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package open

import (
	"fmt"
	"image"
	"strings"

	"github.com/boombuler/barcode/qr"
)

// quietZone is the light margin that scanners need, in modules.
const quietZone = 4

// drawQR returns a QR code for a terminal, two modules to a character. It is black on white
// whatever the terminal's colours are.
func drawQR(text string) (string, error) {
	code, err := qr.Encode(text, qr.M, qr.Auto)
	if err != nil {
		return "", fmt.Errorf("draw the QR code: %w", err)
	}
	dark := func(x, y int) int {
		if !image.Pt(x, y).In(code.Bounds()) {
			return 0
		}
		if red, _, _, _ := code.At(x, y).RGBA(); red != 0 {
			return 0
		}
		return 1
	}
	var b strings.Builder
	blocks, end := []rune(" ▀▄█"), code.Bounds().Dx()+quietZone
	for y := -quietZone; y < end; y += 2 {
		b.WriteString("\x1b[30;107m")
		for x := -quietZone; x < end; x++ {
			b.WriteRune(blocks[dark(x, y)+2*dark(x, y+1)])
		}
		b.WriteString("\x1b[0m\n")
	}
	return b.String(), nil
}
