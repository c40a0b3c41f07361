// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"encoding/json"
	"time"

	"github.com/distorch/distorch/coordinator/internal/activity"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Activity returns the tracker of the runs of this coordinator's own clients.
func (s *Server) Activity() *activity.Tracker { return s.activity }

// MarshalActivities returns the tracker's activities as JSON, for other coordinators.
func (s *Server) MarshalActivities() ([]byte, error) {
	return json.Marshal(s.activity.Activities(time.Now()))
}

// track records the start of a forward, and returns the function that records its answer, which is
// nil after a failure. A relayed forward is recorded by its client's coordinator.
func (s *Server) track(f *Forward, began time.Time) (done func(*Answer)) {
	if f.isFromPeer() {
		return func(*Answer) {}
	}
	tracked := s.activity.Begin(activity.Request{
		Key: activity.Key{Deployment: f.Deployment, Client: f.Client, Name: f.Run}, Step: f.Step, Branch: f.Branch, Steps: f.Steps, Label: f.Label, Began: began,
	})
	return func(a *Answer) {
		if a == nil {
			tracked.Done(nil)
			return
		}
		tracked.Done(&activity.Answer{
			Plan: a.Plan, Pipeline: a.Pipeline, Stages: a.Stages, Dims: f.Dims,
			Attempted: a.attempted, Ended: began.Add(a.Total), Attempts: a.Attempts, Delay: a.Delay,
		})
	}
}

// convertSpans returns the spans of a stage's report on the endpoint's clock, from the attempt's start.
func (s *session) convertSpans(f *attempt, d *pb.StageDone) *pb.StageSpans {
	sent := f.sentAt.Sub(f.began)
	if s.link.Stage > 0 {
		sent = max(sent, time.Duration(f.timing[s.link.Stage-1].GetSpans().GetEnded()))
	}
	spans := s.clock.Convert(d, len(activity.DevicesOf(s.stage)), f.began, sent, s.lastHeard)
	if s.link.Stage == 0 {
		spans.Sent = int64(sent)
	}
	return spans
}
