// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"github.com/distorch/distorch/coordinator/runcore"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// handleProgress handles the report of a heartbeat. A nil report counts as neither advancing nor idle.
func (o *owner) handleProgress(s *session, progress *pb.StageProgress) {
	o.step(runcore.Progress{Link: s.link, HasAdvanced: progress.GetAdvanced(), IsIdle: progress.GetIdle() && !s.pipeline.isPreparing()})
	if progress.GetAdvanced() {
		o.notifyProgress()
	}
}

// handleLoadProgress counts the loading of a plan as progress. After a failover, downloading a large model
// can take longer than a forward's deadline.
func (o *owner) handleLoadProgress(bytes uint64) {
	if bytes > o.loaded {
		o.notifyProgress()
	}
	o.loaded = bytes
}

// notifyProgress calls Forward.OnProgress of all calls. It includes the queued ones, which wait for
// the forward that has advanced.
func (o *owner) notifyProgress() {
	for _, c := range o.calls {
		if c.forward.OnProgress != nil {
			c.forward.OnProgress()
		}
	}
}
