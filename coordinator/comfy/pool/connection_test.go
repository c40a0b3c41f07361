// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"strings"
	"testing"

	"github.com/distorch/distorch/test/support/comfyworker"
)

func TestUnconnectedWorkers(t *testing.T) {
	workers := []*comfyworker.Worker{
		packed(t, comfyworker.Config{}, "flux.safetensors"), unconnected(t, "unavailable"),
		packed(t, comfyworker.Config{}, "foreign.safetensors"), scripted(t, comfyworker.Config{}),
	}
	p := clustered(t, []Model{{ID: "1", File: "flux.safetensors"}}, workers...)
	for i, want := range []string{"", "not connected to the cluster: run `distorch token create --client b`", "lists no model of this cluster", ""} {
		got := p.State()[i]
		if got.Replaces != (i == 0) || (got.Problem == "") != (want == "") || !strings.Contains(got.Problem, want) {
			t.Errorf("worker %s: replaces loaders: %v, problem %q, want %q", got.Name, got.Replaces, got.Problem, want)
		}
	}
}

func TestFreeReachesTheClusterWithoutWorkers(t *testing.T) {
	var got [2]bool
	p := started(t, Config{Free: func(_ context.Context, unloadModels, freeMemory bool) error {
		got = [2]bool{unloadModels, freeMemory}
		return nil
	}})
	for body, want := range map[string][2]bool{`{"unload_models": true}`: {true, false}, `{"unload_models":false, "free_memory" : true }`: {false, true}, `{}`: {}} {
		if err := p.Free(t.Context(), []byte(body)); err != nil || got != want {
			t.Errorf("%s: %v (%v), want %v", body, got, err, want)
		}
	}
}
