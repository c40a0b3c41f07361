// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/gpumemory"
	"github.com/distorch/distorch/agent/rowtest"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// Limit restricts the use of a device.
type Limit struct {
	Off     bool         // do not use the device
	Memory  tensor.Bytes // the maximum; 0 means all free memory
	Reserve tensor.Bytes // part of Memory to leave free; negative selects the default
}

// localDevice is a device of this node with its session. It runs stages, or holds blocks offloaded
// by stages on other devices.
type localDevice struct {
	info   engine.Device
	limit  Limit
	shared bool // a desktop or ComfyUI uses it too
	// holdsDonations is true if its session allocates the RAM that other nodes offload to, and so must stay open.
	holdsDonations bool

	opening longlock.RWMutex // held while a released device is opened
	// unmetPlan is the planned bytes of the last load that lacked memory because of other programs, or 0.
	unmetPlan atomic.Int64
	loads     atomic.Int32 // in progress on it
	wasUsed   atomic.Bool  // by a stage or a load, since releaseUnusedGPUs last looked
	child     localChild

	mu           sync.Mutex
	session      engine.Session     // nil for a GPU that has been full since the start
	total        tensor.Bytes       // usable memory
	reserve      tensor.Bytes       // part of total to leave free
	memory       *gpumemory.Tracker // of the session
	lost         error              // why the session is unusable; nil while it works
	isReleased   bool               // the session is closed until acquireDevice, and only reports memory
	notInvariant []*pb.UnlikeRows   // models that failed the batch-invariance check here
	otherUse     otherUse

	checked   *rowtest.Results // of the batch-invariance check
	checkedIn engine.Session   // the session that checked is valid for
}

// open returns the session, or the error with which it was lost.
func (u *localDevice) open() (engine.Session, error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.lost != nil {
		return nil, u.fault(u.lost)
	}
	return u.session, nil
}

// setLost records why the device is unusable.
func (u *localDevice) setLost(reason error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	u.lost = reason
}

// deviceError is an error on one device of this node.
type deviceError struct {
	device engine.DeviceID
	err    error
}

func (e *deviceError) Error() string { return fmt.Sprintf("device %s: %v", e.device, e.err) }

func (e *deviceError) Unwrap() error { return e.err }

func (u *localDevice) fault(err error) error { return &deviceError{u.info.ID, err} }

// openDevices opens a session on every enabled device and determines its usable memory. A full GPU
// counts as lost, so that recoverDevices opens it later.
func (a *Agent) openDevices(ctx context.Context) error {
	all, err := a.cfg.Engine.Devices(ctx)
	if err != nil {
		return fmt.Errorf("find devices: %w", err)
	}
	known := map[engine.DeviceID]bool{}
	var names []string
	for _, d := range all {
		known[d.ID] = true
		a.startup.recordFound(d)
		names = append(names, string(d.ID))
	}
	for id := range a.cfg.Devices {
		if !known[id] {
			return fmt.Errorf("agent.devices names %q, which does not exist; the devices are %s", id, strings.Join(names, ", "))
		}
	}
	var cards []device.GPU
	for _, d := range all {
		if d.Kind != "" && !d.InRAM() && !d.Simulated {
			cards = device.Discover(ctx, device.Options{Processes: true}).GPUs
			break
		}
	}
	for _, d := range all {
		l, named := a.cfg.Devices[d.ID]
		if !named {
			l.Reserve = -1
		}
		if l.Off {
			continue
		}
		u := &localDevice{info: d, limit: l, shared: a.cfg.BesideComfyUI || gpumemory.IsShared(cards, d.UUID)}
		u.memory = gpumemory.NewTracker(nil, d, 0, 0) // until it has a session
		if err := a.addDevice(ctx, u, named); err != nil {
			return err
		}
	}
	if len(a.devices) == 0 {
		return fmt.Errorf("no device is left to use: agent.devices turns off %s", strings.Join(names, ", "))
	}
	return a.awaitFirstDevice(ctx)
}

// addDevice opens a device. One that cannot be opened is skipped, unless agent.devices names it.
func (a *Agent) addDevice(ctx context.Context, u *localDevice, named bool) error {
	s, err := a.cfg.Engine.Open(ctx, u.info.ID)
	switch {
	case isPostponed(err):
		a.postponeDevice(u, err)
	case err != nil && !u.info.Unified && !named && ctx.Err() == nil:
		a.log.Warn("device not used: it cannot be opened", "device", string(u.info.ID), "reason", err)
		a.startup.recordFailure(u.info.ID, err)
		return nil
	case err != nil:
		return fmt.Errorf("open %s: %w", u.info.ID, err)
	default:
		if err := a.attach(ctx, u, s); err != nil {
			return errors.Join(err, s.Close())
		}
	}
	a.devices = append(a.devices, u)
	return nil
}

// isPostponed reports whether a GPU stays listed after an error, so that its owner sees the reason.
func isPostponed(err error) bool {
	return errors.Is(err, engine.ErrFull) || errors.Is(err, engine.ErrWrongResults)
}

// postponeDevice marks a GPU as lost until it has free memory and passes its check.
func (a *Agent) postponeDevice(u *localDevice, err error) {
	if errors.Is(err, engine.ErrWrongResults) {
		a.log.Warn("device not used: it computes wrongly", "device", string(u.info.ID), "reason", err)
	} else {
		a.log.Warn("device not used yet: other programs have filled it", "device", string(u.info.ID), "reason", err)
	}
	u.setLost(err)
	a.recheckStages()
}

// awaitFirstDevice returns when a device is open. The node's RAM is accounted through a session, so
// an agent without the CPU has to wait while all its GPUs are full.
func (a *Agent) awaitFirstDevice(ctx context.Context) error {
	for a.hostDevice() == nil {
		a.unloadComfyUI(ctx)
		if !backoff.Sleep(ctx, fullRetryInterval) {
			return context.Cause(ctx)
		}
		for _, u := range a.devices {
			if s, err := a.cfg.Engine.Open(ctx, u.info.ID); err == nil {
				if err := a.attach(ctx, u, s); err != nil {
					return errors.Join(err, s.Close())
				}
			}
		}
	}
	return nil
}

// attach makes s the device's session, and determines the usable memory from its capacity.
func (a *Agent) attach(ctx context.Context, u *localDevice, s engine.Session) (err error) {
	var memory engine.DeviceMemory
	if gpu, ok := s.(engine.MemoryReader); ok && !u.info.Unified {
		if memory, err = gpu.ReadMemory(ctx); err != nil {
			return err
		}
	}
	total, reserve, err := a.usableMemory(u, memory.Capacity)
	if err != nil {
		return err
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	u.session, u.lost, u.total, u.reserve = s, nil, total, reserve
	u.isReleased = false
	u.memory = gpumemory.NewTracker(s, u.info, reserve, memory.Others())
	if worker, ok := s.(engine.LossNotifier); ok {
		worker.OnLoss(a.recheckWorkers)
	}
	return nil
}

// usableMemory returns how much of a device's memory distorch may use, and how much of that it
// leaves free. Neither depends on the memory that other programs hold now. capacity is the
// session's, or 0 if it reports none.
func (a *Agent) usableMemory(u *localDevice, capacity tensor.Bytes) (total, reserve tensor.Bytes, err error) {
	d, l := u.info, u.limit
	if d.Unified {
		return a.cfg.Memory + a.cfg.Reserve, a.cfg.Reserve, nil
	}
	total = cmp.Or(capacity, d.Memory)
	if d.Shared && (total == 0 || total > a.cfg.Memory) {
		total = a.cfg.Memory
	}
	if l.Memory > 0 {
		total = min(total, l.Memory)
	}
	if reserve = l.Reserve; reserve < 0 {
		reserve = DefaultReserve(d, total, u.shared)
	}
	if reserve >= total {
		return 0, 0, fmt.Errorf("device %s: the reserve of %v leaves nothing of %v; lower its reserve in agent.devices or turn it off", d.ID, reserve, total)
	}
	return total, reserve, nil
}

// findDevice returns the device with the given name.
func (a *Agent) findDevice(name string) (*localDevice, error) {
	var names []string
	for _, u := range a.devices {
		if string(u.info.ID) == name {
			return u, nil
		}
		names = append(names, string(u.info.ID))
	}
	return nil, fmt.Errorf("this node has no device %q (it has %s)", name, strings.Join(names, ", "))
}

// hostDevice returns the device whose session accounts for the node's RAM, or nil if none is open.
// It is called only while the agent starts.
func (a *Agent) hostDevice() *localDevice {
	for _, u := range a.devices {
		if u.info.Unified {
			return u
		}
	}
	for _, u := range a.devices {
		if u.session != nil {
			return u
		}
	}
	return nil
}

// closeDevices closes every session.
func (a *Agent) closeDevices() error {
	var errs []error
	for _, u := range a.devices {
		u.mu.Lock()
		s := u.session
		u.session = nil
		u.mu.Unlock()
		if s != nil {
			errs = append(errs, s.Close())
		}
	}
	return errors.Join(errs...)
}

// dropDevice stops using a device that could not be calibrated: for good, or while it is full or wrong.
func (a *Agent) dropDevice(id engine.DeviceID, reason error) {
	i := a.deviceIndex(string(id))
	if isPostponed(reason) {
		if a.devices[i].session != nil {
			a.postponeDevice(a.devices[i], reason)
		}
		return
	}
	a.startup.recordFailure(id, reason)
	_ = a.devices[i].session.Close() // no stage has used it
	a.devices = slices.Delete(slices.Clone(a.devices), i, i+1)
}

// session returns the session of the device with the given name.
func (a *Agent) session(name string) (engine.Session, error) {
	u, err := a.findDevice(name)
	if err != nil {
		return nil, err
	}
	return u.open()
}
