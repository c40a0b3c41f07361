// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package diagnose

import (
	"slices"
	"testing"

	"github.com/distorch/distorch/agent/device"
)

func TestMeasuredSlotIsReported(t *testing.T) {
	const rate = "its slot copies 3.2 GB/s to and from shared RAM"
	for _, c := range []struct {
		pinnable *uint64
		want     string
	}{
		{nil, rate},
		{new(uint64(8 << 30)), rate},
		{new(uint64(0)), rate + ", which is not pinned: pinning is turned off, or the driver refuses it"},
	} {
		agent := &Agent{Devices: []AgentDevice{{UUID: "GPU-1", SlotRate: 3.2e9}}, PinnableBytes: c.pinnable}
		found := checkGPU(Facts{Agent: agent}, device.GPU{UUID: "GPU-1"})
		if !slices.ContainsFunc(found, func(f Finding) bool { return f.Text == c.want }) {
			t.Errorf("the findings are %+v, without %q", found, c.want)
		}
	}
}
