// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"log/slog"
	"testing"

	"google.golang.org/grpc/credentials/insecure"

	"github.com/distorch/distorch/agent/patches"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestUploadDiskIsMeasuredOnlyIfPlansCanUseIt(t *testing.T) {
	cache, err := patches.New(patches.Config{
		Dir: t.TempDir(), Limit: 1, Credentials: insecure.NewCredentials(), Coordinators: func() ([]string, error) { return nil, nil },
	})
	if err != nil {
		t.Fatal(err)
	}
	a := &Agent{cfg: Config{Brought: cache}, log: slog.New(slog.DiscardHandler)}
	for version := range uint32(2) {
		if rate := a.measureUploadDisk(t.Context(), []*pb.Device{{RecordingVersion: version}}); (rate > 0) != (version > 0) {
			t.Errorf("recording version %d: the rate is %v bytes/s", version, rate)
		}
	}
	a.cfg.Memory = 1
	if rate := a.measureUploadDisk(t.Context(), []*pb.Device{{RecordingVersion: 1}}); rate != 0 {
		t.Errorf("a cache that fits in RAM has the rate %v bytes/s", rate)
	}
}
