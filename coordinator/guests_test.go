// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"errors"
	"testing"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestAgentOfAnotherProtocolGetsNoDirectJobs(t *testing.T) {
	old := &pb.NodeRecord{Name: "attic", ProtocolMax: 1, DirectJobs: &pb.DirectJobs{HasCommand: true, Clients: []string{"comfy"}}}
	refusal, _ := errors.AsType[*GuestError](checkGuestService(old))
	if state := DirectJobsOf(old, "comfy"); state != "" || refusal == nil || refusal.Code != "old_agent" {
		t.Errorf("an old agent has the state %q and the refusal %+v", state, refusal)
	}
}
