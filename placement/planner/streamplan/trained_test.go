// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package streamplan_test

import (
	"strings"
	"testing"

	"github.com/distorch/distorch/placement/planner/streamplan"
)

func TestTrainedSettingsFollowThePaths(t *testing.T) {
	for paths, want := range map[string][4]int64{ // video frames of a chunk, sink, window, sigmas
		"/m/self_forcing_dmd.safetensors":                         {12, 0, 18, 5},
		`D:\Self-Forcing\LongLive_base.safetensors`:               {12, 3, 6, 5},
		"/m/chunkwise/causal_forcing.safetensors":                 {12, 0, 18, 5},
		"/m/causal_forcing-framewise.safetensors":                 {4, 0, 20, 5},
		"/m/causal_forcing.safetensors":                           {0, 0, 20, 5},
		"/m/CausVid/autoregressive_checkpoint/model.safetensors":  {12, 0, 18, 4},
		"/m/causvid_warp_4step_cfg2.safetensors":                  {12, 0, 18, 5},
		"/m/krea-realtime-video-14b.safetensors":                  {12, 0, 0, 5},
		"/m/longlive.safetensors /n/copy.safetensors":             {12, 3, 6, 5},
		"/m/longlive.safetensors /n/causvid.safetensors":          {},
		"/m/causal-forcing++/framewise-2step.safetensors":         {},
		"/home/longlive/models/diffusion_models/mine.safetensors": {},
	} {
		trained := streamplan.FindTrained(strings.Fields(paths)...)
		w := trained.Workload()
		if got := [4]int64{w["frames"], w["sink"], w["window"], int64(len(trained.Sigmas))}; got != want {
			t.Errorf("%s: got %v, want %v", paths, got, want)
		}
	}
}
