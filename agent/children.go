// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"sync"
	"time"

	"github.com/distorch/distorch/agent/internal/sharing"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/transport/identity"
)

// childReportTimeout is how long a client's report of a child is valid. The node pack repeats it at least every 5 s.
const childReportTimeout = 15 * time.Second

// localChild is the latest report of a child that a ComfyUI of this PC has started on one device. The zero
// value has no child. Any goroutine may use it.
type localChild struct {
	mu         sync.Mutex
	latest     *pb.Child
	reportedAt time.Time
	hasWorked  bool // since takeUsage
}

func (c *localChild) record(child *pb.Child) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.latest, c.reportedAt = child, time.Now()
	c.hasWorked = c.hasWorked || child.GetWorking()
}

// find returns nil if there is no valid report.
func (c *localChild) find() *pb.Child {
	c.mu.Lock()
	defer c.mu.Unlock()
	if time.Since(c.reportedAt) >= childReportTimeout {
		return nil
	}
	return c.latest
}

// takeUsage returns the child's use of its device since the previous call, or nil if there is no valid report.
func (c *localChild) takeUsage() *sharing.GuestUsage {
	child := c.find()
	c.mu.Lock()
	defer c.mu.Unlock()
	usage := &sharing.GuestUsage{HasWorked: c.hasWorked || child.GetWorking()}
	c.hasWorked = false
	if child == nil {
		return nil
	}
	return usage
}

// findChild returns the guest child or the local child on a device, or nil.
func (a *Agent) findChild(u *localDevice) *pb.Child {
	if client, isWorking, ok := a.guests.DescribeChild(string(u.info.ID)); ok {
		return &pb.Child{Client: client, Working: isWorking}
	}
	return u.child.find()
}

// takeChildUsage returns the use of a device by its child since the previous call, or nil if no child owns it. A report
// outlasts its child by up to childReportTimeout, so that of an idle child does not count beside the agent's model.
func (a *Agent) takeChildUsage(u *localDevice, hasModel bool) *sharing.GuestUsage {
	if usage := a.guests.TakeUsage(string(u.info.ID)); usage != nil {
		return usage
	}
	if usage := u.child.takeUsage(); usage != nil && (usage.HasWorked || !hasModel) {
		return usage
	}
	return nil
}

// childService implements pb.LocalChildrenServer for coordinators.
type childService struct {
	pb.UnimplementedLocalChildrenServer
	agent *Agent
}

// ReportChildren records the child workers of a client on this PC. An entry without a device stands for the client's
// own process, while that loads models.
func (s *childService) ReportChildren(
	ctx context.Context, req *pb.ReportChildrenRequest,
) (*pb.ReportChildrenResponse, error) {
	if _, err := authorize(ctx, identity.RoleCoordinator, "report a client's children"); err != nil {
		return nil, err
	}
	for _, u := range s.agent.devices {
		if child := req.GetChildren()[string(u.info.ID)]; child != nil {
			u.child.record(child)
		}
	}
	if req.GetChildren()[""].GetWorking() {
		s.agent.files.NoteClientLoad()
	}
	return &pb.ReportChildrenResponse{}, nil
}
