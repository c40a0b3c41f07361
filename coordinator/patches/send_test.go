// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package patches

import (
	"bytes"
	"os"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// recordingStream collects the parts of a file.
type recordingStream struct {
	grpc.ServerStream
	parts []*pb.FetchPatchesResponse
}

func (s *recordingStream) Send(part *pb.FetchPatchesResponse) error {
	s.parts = append(s.parts, part)
	return nil
}

func TestADelayedFileIsPrecededByHeartbeats(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p, stream := newPatches(t, newPlane()), &recordingStream{}
		digest, path := blob(t, 0)
		p.Keep("d", digest, func(string) (string, error) { return path, nil })
		for range maxGives {
			p.gives <- struct{}{}
		}
		time.AfterFunc(10*heartbeatInterval+time.Second, func() { <-p.gives })
		if err := p.sendFile(t.Context(), digest, stream); err != nil || len(stream.parts) != 11 {
			t.Fatalf("%d parts, error %v", len(stream.parts), err)
		}
		want, _ := os.ReadFile(path)
		if first := stream.parts[0]; first.FileBytes != uint64(len(want)) || len(first.Data) > 0 || !bytes.Equal(stream.parts[10].Data, want) {
			t.Errorf("the parts are %v", stream.parts)
		}
	})
}
