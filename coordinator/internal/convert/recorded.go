// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package convert

import (
	"github.com/distorch/distorch/coordinator/reconcile"
	"github.com/distorch/distorch/placement"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// HeldFiles returns the ids of a recorded model's files that lie in nodes' folders. r may be nil.
func HeldFiles(r *pb.RecordedModel) (ids []string) {
	for _, f := range r.GetFiles() {
		if !f.GetBrought() {
			ids = append(ids, f.GetId())
		}
	}
	return ids
}

// recordedFromProto converts a recorded model without decoding its table. It returns nil for nil.
func recordedFromProto(r *pb.RecordedModel) *reconcile.Recorded {
	if r == nil {
		return nil
	}
	out := &reconcile.Recorded{Part: r.Part, Blocks: r.Blocks}
	for _, f := range r.Files {
		out.Files = append(out.Files, reconcile.RecordedFile{ID: f.GetId(), Name: f.GetName(), Brought: f.GetBrought(), Content: f.GetContent()})
	}
	return out
}

// removeUnsupported removes the settings that need a hand-written graph from a recorded spec. They are no
// error, because a loader sends the same settings for both forms of a model.
func removeUnsupported(s *reconcile.Spec) {
	remove := func(name string, value *string) {
		if *value != "" && *value != string(placement.SplitLayers) {
			s.Recorded.Ignored, *value = append(s.Recorded.Ignored, name+" "+*value), ""
		}
	}
	remove("split", &s.Split)
	remove("kv", &s.KV)
	remove("storage", &s.Storage)
	remove("compute", &s.Compute)
}

// recordedToProto converts the recorded model of a plan. Only a plan with stages gets the table,
// which is large.
func recordedToProto(p *reconcile.Plan) *pb.RecordedModel {
	r := p.Recorded
	if r == nil {
		return nil
	}
	out := &pb.RecordedModel{Part: r.Part}
	for _, f := range r.Files {
		out.Files = append(out.Files, &pb.RecordedFile{Id: f.ID, Name: f.Name, Brought: f.Brought, Content: f.Content})
	}
	if len(p.Stages) > 0 {
		out.Blocks = r.Blocks
	}
	return out
}
