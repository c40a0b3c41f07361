// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"fmt"
	"math"

	"github.com/distorch/distorch/placement"
)

// ApproximateModel returns a rough stand-in for a recorded model of which only the number of parameters is known. It is
// a transformer with equal blocks, and with one token for 16x16 pixels. Its times are good only for comparing devices.
func ApproximateModel(parameters int64) *UNet {
	const (
		blocks             = 32
		squaresPerBlock    = 12 // matrices of width x width: 4 in attention and 8 in the feed-forward layer
		side               = 1024
		tokens             = side * side / (16 * 16)
		textTokens         = 256
		elementwisePasses  = 20
		operationsPerBlock = 50
	)
	perBlock := max(1, parameters/blocks)
	width := math.Sqrt(float64(perBlock) / squaresPerBlock)
	sizes := unetSizes{side: side, context: placement.Bytes(textTokens * width)}
	for i := range blocks {
		sizes.blocks = append(sizes.blocks, unetBlock{
			name: fmt.Sprint("block ", i), parameters: placement.Bytes(perBlock), operations: operationsPerBlock,
			linear: 2 * tokens * float64(perBlock), attention: 4 * tokens * tokens * width,
			elementwise: elementwisePasses * tokens * width, largest: tokens * width, boundary: tokens * width,
		})
	}
	return &UNet{Name: "unknown", sizes: sizes}
}
