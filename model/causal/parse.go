// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package causal

import (
	"fmt"

	"github.com/distorch/distorch/model/tensor"
)

// ParseHeader is DecodeHeader for the little-endian bytes of the float32 elements.
func ParseHeader(data []byte) (Header, error) {
	var elements [HeaderLength]float32
	if len(data) != len(elements)*tensor.F32.Size() {
		return Header{}, fmt.Errorf("the input %s has %d bytes, and must be F32 [%d]", Input, len(data), HeaderLength)
	}
	if err := tensor.ToF32(elements[:], data, tensor.F32); err != nil {
		return Header{}, err
	}
	return DecodeHeader(elements[:])
}
