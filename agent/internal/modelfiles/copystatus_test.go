// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"testing"

	"github.com/distorch/distorch/agent/weights"
	"github.com/distorch/distorch/internal/base/workfile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestCopyStatusShowsTheMoreAdvancedReportOfTheLargestModel(t *testing.T) {
	var s CopyStatus
	s.Report("load", "flux", &pb.WeightsCopy{CopiedBytes: 2, TotalBytes: 101})
	s.Report("fetch", "flux", &pb.WeightsCopy{CopiedBytes: 70, TotalBytes: 100})
	s.Report("other", "vae", &pb.WeightsCopy{CopiedBytes: 80, TotalBytes: 90})
	want := workfile.Copy{Model: "flux", CopiedBytes: 70, TotalBytes: 100}
	if got, _ := s.read(nil); got != want {
		t.Errorf("got %+v, want %+v", got, want)
	}
}

func TestCopyStatusOmitsTheFailureOfACompleteCopy(t *testing.T) {
	var s CopyStatus
	s.recordResult(Ref{ID: "id", Name: "flux"}, 100, weights.ErrDiskFull)
	for _, isComplete := range []bool{false, true} {
		_, failure := s.read(func() []weights.Cached {
			return []weights.Cached{{Model: "other", IsComplete: true}, {Model: "id", IsComplete: isComplete}}
		})
		if isShown := failure.Cause == workfile.CauseDiskFull; isShown == isComplete {
			t.Errorf("with a copy whose IsComplete is %v, the failure is %+v", isComplete, failure)
		}
	}
}
