// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func TestAwaitConnection(t *testing.T) {
	const connectsAfter = 20 * connectPollInterval
	for name, c := range map[string]struct {
		listen string
		later  *pb.ComfyWorker
		err    error
		want   time.Duration
	}{
		"it connects":        {listen: "here", later: &pb.ComfyWorker{Live: true}, want: connectsAfter},
		"it fails":           {listen: "here", later: &pb.ComfyWorker{Problem: "refused"}, want: connectsAfter},
		"it never connects":  {listen: "here", later: &pb.ComfyWorker{}, want: connectTimeout},
		"the API is off":     {},
		"the list is denied": {listen: "here", err: errors.New("denied")},
	} {
		synctest.Test(t, func(t *testing.T) {
			began := time.Now()
			awaitConnection(t.Context(), "den", func(context.Context) (*pb.ListComfyWorkersResponse, error) {
				w := &pb.ComfyWorker{}
				if time.Since(began) >= connectsAfter {
					w = c.later
				}
				w.Record = &pb.ComfyWorkerRecord{Name: "den"}
				return &pb.ListComfyWorkersResponse{Listen: c.listen, Workers: []*pb.ComfyWorker{{Live: true}, w}}, c.err
			})
			if got := time.Since(began); got != c.want {
				t.Errorf("%s: waited %v, want %v", name, got, c.want)
			}
		})
	}
}
