// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package assemble

import (
	"strings"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/internal/base/network"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

func TestVideoOnAnotherCoordinator(t *testing.T) {
	r := newVideoRig(t)
	cfg := testConfig(t.TempDir())
	cfg.Models.Dirs = []string{r.models}
	startAgentWith(t, "a", token(t, r.conn), cfg)
	drain, first := make(chan struct{}), r.conn
	second := startCoordinator(t, coordinatorConfig(t, first), func(c *Coordinator) { c.Drain = drain })
	awaitCoordinators(t, first, func(l *pb.ListCoordinatorsResponse) bool { return len(l.Coordinators) == 2 })
	r.conn = operator(t, second)
	v := r.watch(r.start(&pb.StreamSpec{MaxFps: 16}, nil))
	v.readFrames(8)

	_, err := pb.NewStreamsClient(first).Stop(t.Context(), &pb.StopStreamRequest{Name: v.status.Spec.Name})
	if status.Code(err) != codes.FailedPrecondition || !strings.Contains(err.Error(), second.address) {
		t.Errorf("the first coordinator answers %v, want the address %s", err, second.address)
	}

	close(drain)
	v.readUntil(func() bool { return v.status.State == "failed" })
	if !strings.Contains(v.status.Error, "being stopped") {
		t.Errorf("last status: %v", v.status)
	}
	r.conn = first
	r.awaitNoDeployments()
}

func TestVideoServiceRefusesAgents(t *testing.T) { simulate(t, testVideoServiceRefusesAgents) }

func testVideoServiceRefusesAgents(t *testing.T) {
	co := startCoordinator(t, testConfig(t.TempDir()))
	creds, err := startAgent(t, "a", token(t, operator(t, co)), t.TempDir()).dir.Load(identity.SlotNode)
	if err != nil {
		t.Fatal(err)
	}
	conn, err := network.NewClient(testContext(t), co.address, creds.ClientCredentials(identity.Expect{Roles: []identity.Role{identity.RoleCoordinator}}))
	if err != nil {
		t.Fatal(err)
	}
	defer conn.Close()
	methods := pb.File_distorch_v1_streams_proto.Services().Get(0).Methods()
	for i := range methods.Len() {
		method := "/distorch.v1.Streams/" + string(methods.Get(i).Name())
		if err := conn.Invoke(t.Context(), method, &pb.ListStreamsRequest{}, &pb.StreamStatus{}); status.Code(err) != codes.PermissionDenied {
			t.Errorf("%s: %v", method, err)
		}
	}
}
