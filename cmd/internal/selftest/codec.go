// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package selftest

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/agent/trial"
	"github.com/distorch/distorch/cmd/internal/output"
)

const (
	// codecTokens and codecWidth are a chunk of FLUX.1's state that ends with a partial tile.
	codecTokens, codecWidth = 640, 3072
	// maxCodecError allows a few different codes on a GPU that rounds divisions or roots differently.
	maxCodecError = 0.05
)

// checkCodec tests the unfused state codec. The kernel check compares the fused one with it.
func checkCodec(ctx context.Context, g *oneGPU, _ Request, out *Reporter) (err error) {
	out.Begin("encoding and decoding a hidden state")
	s, err := g.Open(ctx, g.ID)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, s.Close()) }()
	r, err := trial.MeasureCodec(ctx, s, nil, computeDType(g.device), trial.Size{Tokens: codecTokens, Hidden: codecWidth})
	if err != nil {
		return err
	}
	out.Add(judgeCodec(r))
	return nil
}

// judgeCodec returns the finding for the codec's results, and their measurements if the codec works.
func judgeCodec(r trial.CodecResult) (diagnose.Finding, map[string]float64) {
	fault := r.MemoryFault
	switch {
	case !(r.RelativeError <= maxCodecError): // also NaN
		fault = fmt.Sprintf("its output differs from the CPU's by %.2g", r.RelativeError)
	case !r.SharesAreEqual:
		fault = "its output depends on the token shares"
	}
	if fault != "" {
		return diagnose.Finding{
			Severity: diagnose.Broken, Text: "the state codec is faulty: " + fault,
			Mend: "update PyTorch and the GPU driver, and do not use --state-bits on this GPU until this check passes",
		}, nil
	}
	agreement := "is bit-identical to the CPU's"
	if r.RelativeError > 0 {
		agreement = fmt.Sprintf("differs from the CPU's by %.1e", r.RelativeError)
	}
	text := fmt.Sprintf("the unfused state codec %s; %d tokens of width %d take %s, peak %v", agreement, codecTokens, codecWidth, output.Seconds(r.Time.Seconds()), r.TempBytes)
	return diagnose.Finding{Severity: diagnose.OK, Text: text},
		map[string]float64{"tokens": codecTokens, "seconds": r.Time.Seconds(), "peak_bytes": float64(r.TempBytes), "relative_error": r.RelativeError}
}
