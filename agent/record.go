// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"os"
	"runtime"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/internal/base/protocol"
	"github.com/distorch/distorch/model/graph"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// overhead is the memory that the process uses outside the account: the Go runtime, connection
// buffers and kernel scratch space.
const overhead = 96 * tensor.MB

// describe builds the node's record.
func (a *Agent) describe(ctx context.Context) *pb.NodeRecord {
	self := a.cfg.Credentials.Self()
	load := a.rates.LoadRate(ctx, string(a.hostDevice().info.ID), a.files.Listing())
	r := &pb.NodeRecord{
		Id: a.ID(), Name: self.Name, Incarnation: a.node.Incarnation(), Address: a.Address(),
		Labels: a.cfg.Labels, Version: a.cfg.Version, ProtocolMin: protocol.Version, ProtocolMax: protocol.Version,
		OpSet: graph.OpSet, Platform: runtime.GOOS + "/" + runtime.GOARCH, Engine: a.cfg.EngineName, Pid: int64(os.Getpid()),
		LoadBytesPerSecond: load.PerSecond, LoadCold: load.Cold, DonateBytes: uint64(a.cfg.Donate),
		HostMemoryBytes: uint64(max(0, a.cfg.Memory-overhead)), DiskBytesPerSecond: load.PerSecond,
		HostBusBytesPerSecond: a.rates.SharedBus(),
		BackgroundCopies:      a.cfg.BackgroundCopies && a.cfg.Copied != nil && a.cfg.Copied.Limit > 0,
		DirectJobs:            a.describeDirectJobs(),
	}
	a.describeAddress(r)
	if fixed := a.cfg.FixedRates; fixed != nil {
		r.DecodeBytesPerSecond = fixed.Decode
	} else if rate, err := measure.Decode(); err == nil {
		r.DecodeBytesPerSecond = rate
	}
	for _, u := range a.devices {
		if _, err := u.open(); err != nil {
			r.Lost = append(r.Lost, u.describeLoss(errors.Unwrap(err).Error()))
			continue
		}
		r.Devices = append(r.Devices, a.describeDevice(u))
	}
	r.PinnedMemoryBytes = a.pinningBudget()
	return r
}

// describeDevice builds a device's part of the node's record.
func (a *Agent) describeDevice(u *localDevice) *pb.Device {
	d := &pb.Device{
		Name: string(u.info.ID), Uuid: u.info.UUID, Model: u.info.Model, Kind: u.info.Kind,
		Unified: u.info.InRAM(), Apart: u.info.Shared, Simulated: u.info.Simulated, Integrated: u.info.Integrated,
		Overlaps: !u.info.Unified && u.info.Kind != "mps", // where one thread does all
		Threads:  uint32(u.info.Threads), Isa: u.info.ISA,
		MemberClasses: memberClasses(u.info), RecordingVersion: uint32(u.info.RecordingVersion),
		RecordedClassSuffix: u.info.RecordedClassSuffix, EmulatedDtypes: u.info.EmulatedDTypes,
	}
	u.mu.Lock()
	d.MemoryTotalBytes, d.MemoryAllocatableBytes, d.ReserveBytes = uint64(u.total), uint64(u.total-u.reserve), uint64(u.reserve)
	d.UnlikeRows = u.notInvariant
	u.mu.Unlock()
	switch {
	case u.info.Unified:
		d.OverheadBytes = uint64(overhead)
	case u.info.Simulated:
		d.OverheadBytes = uint64(engine.SimulatedOverhead)
	}
	if m := device.CPUModel(); m != "" && u.info.ID == "cpu" {
		d.Model = m
	}
	for _, t := range u.info.DTypes {
		d.NumericsClasses = append(d.NumericsClasses, u.info.Class(t))
	}
	a.rates.Describe(d)
	a.kernels.Describe(d)
	return d
}

// describeLoss builds the record of a device that plans must not use.
func (u *localDevice) describeLoss(reason string) *pb.LostDevice {
	return &pb.LostDevice{Name: string(u.info.ID), Reason: reason, Model: u.info.Model, Kind: u.info.Kind}
}

// publish changes the node's record and reports whether etcd accepted it. After a failure the
// record is written with the next change or the next lease.
func (a *Agent) publish(ctx context.Context, change func(*pb.NodeRecord)) (done bool) {
	a.recordMu.Lock()
	defer a.recordMu.Unlock()
	next := proto.CloneOf(a.record)
	change(next)
	if proto.Equal(next, a.record) && !a.recordDirty {
		return true
	}
	a.record = next
	a.announced.Store(next)
	err := store.PutLeased(ctx, a.lease, store.NodeKey(a.ID()), next)
	a.recordDirty = err != nil
	if err != nil && ctx.Err() == nil {
		a.log.Warn("cannot update this node's record", "error", err)
	}
	return err == nil
}

// publishDevice changes a device in the node's record, if it is there.
func (a *Agent) publishDevice(ctx context.Context, name string, change func(*pb.Device)) {
	a.publish(ctx, func(r *pb.NodeRecord) {
		for _, d := range r.Devices {
			if d.Name == name {
				change(d)
			}
		}
	})
}

// announceArrival records that this node is calibrating and will register soon, so that plans wait
// for it. The link record keeps the previous process's measurements until then.
func (a *Agent) announceArrival(ctx context.Context, lease *store.Lease) error {
	r := &pb.LinkRecord{}
	if last, err := store.Get(ctx, a.cfg.Store, store.LinkKey(a.ID())); err == nil {
		r = last.Value
	}
	r.Node, r.Name, r.MeasuringUnix = a.ID(), a.cfg.Credentials.Self().Name, time.Now().Unix()
	err := store.PutLeased(ctx, lease, store.LinkKey(a.ID()), r)
	if err == nil || ctx.Err() != nil || errors.Is(err, store.ErrDenied) {
		return err
	}
	a.log.Warn("cannot announce that this node is starting", "error", err)
	return nil
}

// publishAddress records this node's new address and reports whether etcd accepted it.
func (a *Agent) publishAddress(ctx context.Context, host string) (done bool) {
	a.node.Move(host)
	a.log.Info("this machine's address has changed", "address", a.Address())
	return a.publish(ctx, a.describeAddress)
}
