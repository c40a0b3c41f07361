// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/internal/base/awake"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// sampleUsage returns the node's memory accounts. It calls no driver, so it does not delay a forward.
func (a *Agent) sampleUsage() *pb.NodeUsage {
	a.watched.Store(true)
	donated, _ := a.memory.Use()
	system, _ := device.RAM() // After an error, the commit limit counts as absent.
	usage := &pb.NodeUsage{DonatedBytes: uint64(donated), CommittableBytes: uint64(system.Committable)}
	for _, u := range a.devices {
		s, err := u.open()
		if err != nil || s == nil {
			continue // it is lost
		}
		d := a.serve.DeviceUsage(s)
		d.OthersBytes, d.Contended = uint64(u.tracker().Others(d.GetLentBytes() > 0)), u.tracker().IsFull()
		d.Child = a.findChild(u)
		usage.InUse = usage.InUse || d.Child.GetWorking()
		ram, _, _ := s.HostAccount() // the sessions share this account
		usage.RamUsedBytes = max(usage.RamUsedBytes, uint64(ram))
		usage.Devices = append(usage.Devices, d)
	}
	usage.RamUsedBytes += uint64(a.models.Tensors.Bytes())
	return usage
}

// readOtherPrograms reads the memory that other programs hold of each GPU, if a coordinator has
// asked for the usage since the last call and no stage is working.
func (a *Agent) readOtherPrograms(ctx context.Context) {
	if working, _ := a.serve.Working(); working || !a.watched.Swap(false) {
		return
	}
	for _, u := range a.devices {
		if _, err := u.open(); err == nil {
			a.handleFailure(string(u.info.ID), u.tracker().ReadOthers(ctx))
		}
	}
}

// newRunProbe returns a function that reports whether a run or a load has been open since its previous call.
func (a *Agent) newRunProbe() func() bool {
	_, seen := a.serve.CountRunsAndLoads()
	return func() bool {
		open, ended := a.serve.CountRunsAndLoads()
		hasRun := open > 0 || ended != seen
		seen = ended
		return hasRun
	}
}

// keepAwake prevents sleep during runs, loads and copies, until ctx ends.
func (a *Agent) keepAwake(ctx context.Context) {
	hasRun := a.newRunProbe()
	awake.While(ctx, func() bool { return hasRun() || a.files.Transferring() != nil }, a.log)
}
