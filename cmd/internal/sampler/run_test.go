// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sampler

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// mortal is an endpoint whose deployment is placed again with each error: of a forward,
// by its number, or of the begins after it.
type mortal struct {
	endpoint
	forwards int
	errs     map[int]error
	away     int // begins that fail after an error
	epoch    uint64
	names    map[string]bool
}

func (m *mortal) BeginRun(ctx context.Context, r *pb.BeginRunRequest, o ...grpc.CallOption) (*pb.BeginRunResponse, error) {
	if m.epoch > 0 && m.away > 0 {
		m.away--
		return nil, status.Error(codes.Unavailable, "deployment d is not ready: stage 0 on c: loading")
	}
	answer, err := m.endpoint.BeginRun(ctx, r, o...)
	class := "native/1/f32"
	if m.epoch > 1 {
		class = "torch/2.9/cpu/f32"
	}
	answer.Plan = &pb.Plan{Epoch: m.epoch, Numerics: "equals one device", Stages: []*pb.Stage{{NodeName: "a", Blocks: 2, NumericsClass: class}}}
	m.names[r.Name] = true
	return answer, err
}

func (m *mortal) Forward(ctx context.Context, r *pb.ForwardRequest, o ...grpc.CallOption) (*pb.ForwardResponse, error) {
	m.forwards++
	if err := m.errs[m.forwards]; err != nil {
		m.epoch++
		return nil, err
	}
	return m.endpoint.Forward(ctx, r, o...)
}

// TestForwardIsSentAgain: the picture finishes with the same bits whoever is lost, and
// says so where the bits may differ.
func TestForwardIsSentAgain(t *testing.T) {
	r := request(t)
	want, err := Sample(t.Context(), &endpoint{together: 1, both: make(chan struct{})}, r)
	if err != nil {
		t.Fatal(err)
	}
	gone := status.Error(codes.Unavailable, "stage 0 on node b is gone")
	var seen []string
	r.Repeated = func(_ int, why error) { seen = append(seen, status.Convert(why).Message()) }
	var changes []string
	steps := 0
	r.Stepped = func(step, _ int, _ time.Duration) { steps = step }
	r.Changed = func(sentence string) { changes = append(changes, fmt.Sprint("after ", steps, ": ", sentence)) }
	m := &mortal{endpoint: endpoint{together: 1, both: make(chan struct{})}, names: map[string]bool{}, away: 2,
		errs: map[int]error{2: gone, 4: status.Error(codes.NotFound, "the run is not open here")}}
	got, err := Sample(t.Context(), m, r)
	if err != nil {
		t.Fatal(err)
	}
	if got.Digest != want.Digest || got.Forwards != 4 || len(m.names) != 1 || m.names[""] {
		t.Errorf("digest %s, want %s; %d forwards, names %v", got.Digest, want.Digest, got.Forwards, m.names)
	}
	if len(seen) != 4 || !strings.Contains(seen[1], "loading") {
		t.Errorf("told %q", seen)
	}
	if got.Numerics != "changed at step 3 (native/1/f32 → torch/2.9/cpu/f32, blocks 0-1)" {
		t.Errorf("numerics %s", got.Numerics)
	}
	if len(changes) != 1 || changes[0] != "after 2: "+got.Numerics {
		t.Errorf("told of changes %q", changes)
	}
}
