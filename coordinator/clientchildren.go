// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/distorch/distorch/model/naming"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// childReportTimeout is how long ReportChildren waits for the agents.
const childReportTimeout = 3 * time.Second

// ReportChildren passes the child workers of the client of OnBehalf to the agents on that client's machine.
// isWorking tells by GPU UUID whether the child there has a job, and isLoading whether the client itself loads models.
// Nothing is stored, so the client repeats the call. It succeeds only if an agent has accepted each child. Errors are
// *GuestError or gRPC's.
func (c *Coordinator) ReportChildren(ctx context.Context, isWorking map[string]bool, isLoading bool) error {
	st, err := c.reader.read(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, childReportTimeout)
	defer cancel()
	client, unknown := clientOf(ctx), maps.Clone(isWorking)
	var failures []error
	for _, name := range st.ClientMachines[client].Value.GetNodes() {
		n, err := findNode(st, name)
		if err != nil {
			continue // Its agent is not running.
		}
		children := map[string]*pb.Child{}
		if isLoading {
			children[""] = &pb.Child{Client: client, Working: true}
		}
		for uuid, working := range isWorking {
			if device := findDeviceByUUID(n, uuid); device != "" {
				children[device] = &pb.Child{Client: client, Working: working}
				delete(unknown, uuid)
			}
		}
		if len(children) > 0 {
			failures = append(failures, c.sendChildren(ctx, n, children))
		}
	}
	if len(unknown) > 0 {
		uuid := naming.Printable(slices.Min(slices.Collect(maps.Keys(unknown))))
		return status.Errorf(codes.NotFound, "no agent on this client's machine has the GPU %.80s; "+
			"start one there, and report it with PUT /v1/client/machine", uuid)
	}
	return cmp.Or(failures...)
}

// sendChildren gives a node's agent the children on its devices, by device name. The empty name is the client's.
func (c *Coordinator) sendChildren(ctx context.Context, n *pb.NodeRecord, children map[string]*pb.Child) error {
	if err := checkGuestService(n); err != nil {
		return err
	}
	req := &pb.ReportChildrenRequest{Children: children}
	if _, err := callIfSet(ctx, c.cfg.ReportChildren, n.GetAddress(), n.GetId(), req); err != nil {
		return describeUnreachable(n, err)
	}
	return nil
}

// findDeviceByUUID returns the name of a node's device, or "". PyTorch omits the prefix that nvidia-smi prints.
// The device's name stands for a UUID that is missing or not unique.
func findDeviceByUUID(n *pb.NodeRecord, uuid string) string {
	normalise := func(uuid string) string { return strings.TrimPrefix(strings.ToLower(uuid), "gpu-") }
	for _, d := range n.GetDevices() {
		if uuid != "" && (normalise(d.GetUuid()) == normalise(uuid) || d.GetName() == uuid) {
			return d.GetName()
		}
	}
	return ""
}
