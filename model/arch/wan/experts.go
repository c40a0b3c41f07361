// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package wan

import "github.com/distorch/distorch/model/arch"

// experts describes the two experts of WAN 2.2's 14B models, whose shapes equal WAN 2.1's. The boundary depends on
// whether the model takes an image (Wan-Video/Wan2.2 wan/configs). The 5B model has no experts.
func (f Model) experts() *arch.Experts {
	if f.framewise() || f.Image > 0 {
		return nil
	}
	e := &arch.Experts{Boundary: 0.875, Words: [2]string{"high", "low"}}
	if f.Concat > 0 {
		e.Boundary = 0.9
	}
	return e
}
