// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sharing

import (
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/pausefile"
)

func TestNodePausesWhenAllDiscreteGPUsAreUsed(t *testing.T) {
	policy := NewPCPolicy([]GPU{{Name: "a"}, {Name: "b"}, {Name: "igpu", IsIntegrated: true}})
	in := PCInput{Input: Input{Now: time.Unix(1000, 0), Use: pausefile.Status{Cause: pausefile.CauseGPUBusy}}}
	in.UsedGPUs = []string{"a"}
	if node, gpus := policy.Step(in); node.Cause != "" || !gpus["a"].IsUnloaded() || gpus["b"].Cause != "" {
		t.Errorf("with one game: the node has %+v, and its GPUs %+v", node, gpus)
	}
	in.UsedGPUs = []string{"b"}
	if node, _ := policy.Step(in); node.Cause != pausefile.CauseGPUBusy {
		t.Errorf("with two games: the node has %+v", node)
	}
	node, gpus := policy.Step(PCInput{Input: Input{Now: in.Now.Add(quietTime)}})
	if node.Cause != "" || gpus["a"].Cause != "" || gpus["b"].Cause != "" {
		t.Errorf("after the games: the node has %+v, and its GPUs %+v", node, gpus)
	}
}

func TestFindComfyGPUs(t *testing.T) {
	const device = "cuda:0 NVIDIA GeForce RTX 3090 : native"
	large := GPU{Name: "large", Model: "NVIDIA GeForce RTX 3090", IsSampled: true}
	small := GPU{Name: "small", Model: "NVIDIA GeForce RTX 3060", IsSampled: true}
	radeon := GPU{Name: "radeon", Model: "AMD Radeon RX 7900 XTX"}
	for _, tc := range []struct {
		name, device, want string
		gpus               []GPU
	}{
		{"one GPU", "", "small", []GPU{small}},
		{"a renumbered GPU", device, "large", []GPU{small, large}},
		{"equal GPUs with detectors", device, "", []GPU{large, large}},
		{"equal GPUs without detectors", radeon.Model, "radeon radeon", []GPU{radeon, radeon}},
	} {
		if got := strings.Join(FindComfyGPUs(tc.gpus, tc.device), " "); got != tc.want {
			t.Errorf("%s: %q, want %q", tc.name, got, tc.want)
		}
	}
}
