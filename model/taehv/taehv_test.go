// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package taehv

import (
	"bytes"
	"math"
	"testing"
)

func TestUnpackRGB(t *testing.T) {
	if got, err := UnpackRGB([]float32{0x010203, 0xffffff}); err != nil || !bytes.Equal(got, []byte{1, 2, 3, 255, 255, 255}) {
		t.Errorf("got %v, %v", got, err)
	}
	for _, p := range []float64{-1, 0.5, 1 << 24, math.NaN(), math.Inf(1)} {
		if _, err := UnpackRGB([]float32{float32(p)}); err == nil {
			t.Errorf("%v is accepted as a pixel", p)
		}
	}
}
