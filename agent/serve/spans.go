// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package serve

import (
	"time"

	"github.com/distorch/distorch/agent/stage"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// stalled returns for how long the stage's own device has waited for offloaded weights so far.
func (h *Hosted) stalled() time.Duration {
	traffic := h.stage.Traffic()
	return traffic.Total().Stall
}

// spans returns the report of a job that has just been computed, on the session's clock. stalled is
// the time that the stage's own device waited for weights.
func (d *driver) spans(j *job, began time.Time, stalled time.Duration, res stage.Result) *pb.StageSpans {
	ended := time.Now()
	out := &pb.StageSpans{Arrived: int64(j.arrived.Sub(d.began)), Began: int64(began.Sub(d.began)), Ended: int64(ended.Sub(d.began))}
	if len(res.Devices) == 0 {
		out.Devices = []*pb.DeviceSpans{{Elapsed: int64(ended.Sub(began)), Weights: int64(stalled)}}
	}
	for _, t := range res.Devices {
		if t.Member == 0 {
			t.Weights = stalled
		}
		out.Devices = append(out.Devices, &pb.DeviceSpans{
			Member: uint32(t.Member), Delay: int64(t.Ended.Sub(began) - t.Elapsed), Elapsed: int64(t.Elapsed),
			Weights: int64(t.Weights), Peers: int64(t.Peers), Sending: int64(t.Sending),
		})
	}
	return out
}
