// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/recording"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// viaF16 marks the numerics class of a GPU that multiplies bf16 operands in f16.
const viaF16 = "/via-f16"

var errNotFinite = errors.New("a value is not finite")

// checkOverflow returns an *InputError if an answer that was computed with f16 has infinities or
// NaN. A client would decode them to a black image.
func checkOverflow(a *Answer) error {
	p, emulating := a.Plan, findStageViaF16(a)
	if p.GetDtype() != "f16" && emulating < 0 {
		return nil
	}
	err := a.EachChunk(0, a.Output().Size(), func(values []byte) error {
		if !isFinite(values) {
			return errNotFinite
		}
		return nil
	})
	switch {
	case !errors.Is(err, errNotFinite):
		return err
	case p.GetDtype() == "f16":
		return &InputError{fmt.Errorf("the output of deployment %s is not finite, probably because %s overflows in f16; use the dtype bf16, which also runs on RTX 20 GPUs",
			p.GetDeployment(), p.GetModelName())}
	}
	return overflowViaF16(p, emulating)
}

// checkRecordedOverflow is checkOverflow for a recorded graph, which has its own dtypes.
func checkRecordedOverflow(a *Answer, g *RecordedGraph) error {
	emulating := findStageViaF16(a)
	if !g.products[tensor.F16] && (emulating < 0 || !g.products[tensor.BF16]) {
		return nil
	}
	err := g.Graph.EachOutput(func(r recording.Range, dtype tensor.DType) error {
		return a.EachChunk(r.Offset, r.Length, func(values []byte) error {
			if hasOverflowed(values, dtype) {
				return errNotFinite
			}
			return nil
		})
	})
	switch {
	case !errors.Is(err, errNotFinite):
		return err
	case g.products[tensor.F16]:
		return &InputError{fmt.Errorf("the output of deployment %s is not finite, probably because %s overflows in f16; load it with the dtype bf16 or f32, which run on every GPU",
			a.Plan.GetDeployment(), a.Plan.GetModelName())}
	}
	return overflowViaF16(a.Plan, emulating)
}

// findStageViaF16 returns the index in the plan of an answer's first stage that multiplies bf16 in f16, or -1.
func findStageViaF16(a *Answer) int {
	return slices.IndexFunc(a.Plan.GetStages(), func(s *pb.Stage) bool {
		return int(s.Pipeline) == a.Pipeline && strings.Contains(s.NumericsClass, viaF16)
	})
}

func overflowViaF16(p *pb.Plan, stage int) error {
	return &InputError{fmt.Errorf("the output of deployment %s is not finite, and node %s multiplies in f16, which may have overflowed; use the dtype f32, or exclude that node",
		p.GetDeployment(), p.Stages[stage].NodeName)}
}

// hasOverflowed reports whether little-endian values include NaN or positive infinity. Negative infinity
// is allowed, because a recorded graph may return an attention mask.
func hasOverflowed(values []byte, dtype tensor.DType) bool {
	exponent := uint16(0x7f80) // in the upper 16 bits of a value
	switch dtype {
	case tensor.F16:
		exponent = 0x7c00
	case tensor.BF16, tensor.F32:
	default:
		return false
	}
	negativeInfinity, size := 0x8000|exponent, dtype.Size()
	for end := size; end <= len(values); end += size {
		if upper := binary.LittleEndian.Uint16(values[end-2 : end]); upper&exponent == exponent && upper != negativeInfinity {
			return true
		}
	}
	return false
}

// isFinite reports whether all little-endian float32 values are finite.
func isFinite(values []byte) bool {
	const exponent = 0x7f800000
	for ; len(values) >= 4; values = values[4:] {
		if binary.LittleEndian.Uint32(values)&exponent == exponent {
			return false
		}
	}
	return true
}
