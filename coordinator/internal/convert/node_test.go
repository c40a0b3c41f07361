// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestIsIntegratedGPU(t *testing.T) {
	cpu := &pb.Device{Name: "cpu", Unified: true}
	discrete := &pb.Device{Name: "cuda:1", Kind: "rocm"}
	apu := &pb.Device{Name: "cuda:0", Kind: "rocm", Integrated: true}
	for _, tc := range []struct {
		name    string
		devices []*pb.Device // The first is tested.
		want    bool
	}{
		{"an APU beside a discrete GPU", []*pb.Device{apu, cpu, discrete}, true},
		{"the iGPU of an older agent", []*pb.Device{{Kind: "xpu", Unified: true}, discrete}, true},
		{"the discrete GPU", []*pb.Device{discrete, apu}, false},
		{"the CPU", []*pb.Device{cpu, discrete}, false},
		{"the only GPU", []*pb.Device{apu, cpu}, false},
		{"Apple silicon", []*pb.Device{{Kind: "mps", Unified: true, Integrated: true}, cpu}, false},
	} {
		if got := IsIntegratedGPU(&pb.NodeRecord{Devices: tc.devices}, tc.devices[0]); got != tc.want {
			t.Errorf("%s: %v, want %v", tc.name, got, tc.want)
		}
	}
}
