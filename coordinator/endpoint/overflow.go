// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"encoding/binary"
	"errors"
	"fmt"
	"slices"
	"strings"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// viaF16 marks the numerics class of a GPU that multiplies bf16 operands in f16.
const viaF16 = "/via-f16"

var errNotFinite = errors.New("a value is not finite")

// checkOverflow returns an *InputError if an answer that was computed with f16 has infinities or
// NaN. A client would decode them to a black image.
func checkOverflow(a *Answer) error {
	p := a.Plan
	emulating := slices.IndexFunc(p.GetStages(), func(s *pb.Stage) bool {
		return int(s.Pipeline) == a.Pipeline && strings.Contains(s.NumericsClass, viaF16)
	})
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
	return &InputError{fmt.Errorf("the output of deployment %s is not finite, and node %s multiplies in f16, which may have overflowed; use the dtype f32, or exclude that node",
		p.GetDeployment(), p.Stages[emulating].NodeName)}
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
