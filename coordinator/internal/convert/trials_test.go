// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"testing"

	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestPendingTrialsSurviveTheStore(t *testing.T) {
	for _, want := range []bool{false, true} {
		if got := trialsFromProto([]*pb.KernelTrial{{Dtype: "bf16", Reason: "not tried yet", Pending: want}})["bf16"][0].Pending; got != want {
			t.Errorf("Pending is %v, want %v", got, want)
		}
		if got := PlanFromProto("d", PlanToProto(&reconcile.Plan{AwaitsTrials: want})).AwaitsTrials; got != want {
			t.Errorf("AwaitsTrials is %v, want %v", got, want)
		}
	}
}
