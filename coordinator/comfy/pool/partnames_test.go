// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"testing"

	"github.com/distorch/distorch/test/support/comfyworker"
)

func TestPartLoadersTakeNamesOfEarlierReleases(t *testing.T) {
	p := recordingPool(t, true, recordingWorker(t, comfyworker.Config{}))
	for name, isTaken := range map[string]bool{"xxl.safetensors": true, "clip/t5/xxl.safetensors": true, "umt5/xxl.safetensors": false} {
		if err := p.Check(prompted(t, "p", withNode(t, "5", "CLIPLoaderMultiGPU", `"clip_name": "`+name+`"`))); (err == nil) != isTaken {
			t.Errorf("%s: %v", name, err)
		}
	}
}
