// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planview

import (
	"strings"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestPlanShowsComfyUIAlone(t *testing.T) {
	for want, alone := range map[string]*pb.ComfyUIAlone{
		"ComfyUI alone: 3.00 s/it on den (cuda:0); distorch is 1.50 times as fast\n": {NodeName: "den", Device: "cuda:0", StepSeconds: 3},
		"ComfyUI alone: no single PC has enough memory\n":                            {},
	} {
		var out strings.Builder
		err := New(&pb.Plan{Forecast: &pb.Forecast{StepSeconds: 2, ForwardSeconds: 2}, ComfyuiAlone: alone}).Write(&out)
		if err != nil || !strings.Contains(out.String(), want) {
			t.Errorf("want %q: %v\n%s", want, err, &out)
		}
	}
}

func TestPlanNamesItsPrecision(t *testing.T) {
	var out strings.Builder
	err := New(&pb.Plan{Precision: "comfyui"}).Write(&out)
	if first, _, _ := strings.Cut(out.String(), "\n"); err != nil || !strings.HasSuffix(first, ", precision comfyui") {
		t.Errorf("%v\n%s", err, &out)
	}
}
