// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package placement

import "testing"

func TestWithoutExcluded(t *testing.T) {
	den := Node{ID: "id", Name: "den", RAM: 1 << 30, Devices: []Device{
		{ID: "cpu", Kind: KindCPU}, {ID: "cuda:0", Kind: KindGPU}, {ID: "cuda:1", Kind: KindGPU},
	}}
	one := den.WithoutExcluded([]string{"den/cuda:0", "attic/cuda:1"})
	if len(one.Devices) != 2 || one.Devices[1].ID != "cuda:1" || one.RAM != den.RAM || one.Rejected.Kind != "" {
		t.Errorf("without one GPU: %+v", one)
	}
	if none := den.WithoutExcluded([]string{"den/cuda:0", "id/cuda:1"}); none.Rejected.Kind != ReasonExcluded {
		t.Errorf("without both GPUs: %+v", none)
	}
	if den.Devices[1].ID != "cuda:0" {
		t.Errorf("the original node has changed: %+v", den)
	}
}
