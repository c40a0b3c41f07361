// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"github.com/distorch/distorch/agent/engine"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// progress is a sample of a stage's activity.
type progress struct {
	device   uint64 // the session's counter, which other stages on the device advance too
	received uint64 // bytes of inputs
	isBusy   bool
}

// sampleProgress returns the stage's activity. Only a drive session may call it, because the regions
// change between sessions.
func (h *Hosted) sampleProgress() progress {
	p := progress{device: engine.ProgressOf(h.session), isBusy: h.busy.Load() > 0}
	for _, s := range h.slots {
		p.received += s.region.Received()
	}
	return p
}

// since returns the report for a heartbeat. Work for other stages counts while this one waits for the
// same device.
func (p progress) since(before progress) *pb.StageProgress {
	return &pb.StageProgress{Advanced: p.received != before.received || p.isBusy && p.device != before.device, Idle: !p.isBusy}
}
