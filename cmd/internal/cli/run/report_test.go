// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package run

import (
	"math"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/sampler"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// TestRunThatMoved: each node's time is that of its own forwards, and who computed before
// the deployment moved is named.
func TestRunThatMoved(t *testing.T) {
	part := &sampler.Part{
		Plan: &pb.Plan{}, Forwards: 20, Computed: map[string]int{"b": 15, "c": 5}, Stages: []*pb.StageStats{{NodeName: "c"}},
		PerNode: map[string]sampler.Time{"b": {Compute: 30 * time.Second}, "c": {Compute: 5 * time.Second}},
	}
	if v := newAgentViews(part); len(v) != 1 || v[0].Compute != 1 {
		t.Errorf("agents %+v", v)
	}
	if text := earlier(part); text != "before the deployment moved: b (15 of 20 model calls)" {
		t.Errorf("said %q", text)
	}
	part.Stages = append(part.Stages, &pb.StageStats{NodeName: "b"})
	if text := earlier(part); text != "" {
		t.Errorf("said %q of a run that did not move", text)
	}
}

func TestNumbers(t *testing.T) {
	for _, c := range []struct {
		latent []float32
		want   bool
	}{
		{[]float32{0, -3e38, 1}, true},
		{[]float32{0, float32(math.NaN())}, false},
		{[]float32{float32(math.Inf(-1)), 0}, false},
	} {
		if got := isFinite(c.latent); got != c.want {
			t.Errorf("%v: %v", c.latent, got)
		}
	}
}
