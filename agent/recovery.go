// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/internal/loader"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/checkpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// The waits between tries to open a device that was lost.
const (
	reopenMinBackoff = time.Second
	reopenMaxBackoff = time.Minute
	// fullRetryInterval replaces the backoff for a full GPU, whose user is waiting for it.
	fullRetryInterval = 2 * time.Second
)

// errMeasuring is the reason why a GPU that was full at startup is not used while it is calibrated.
var errMeasuring = errors.New("the GPU is no longer full, and is used when its speed has been measured")

// handleFailure marks a device as lost, or a file as changed, if the error indicates that. It does
// not block: recoverDevices does the rest.
func (a *Agent) handleFailure(name string, err error) {
	if f, ok := errors.AsType[*checkpoint.ChangedError](err); ok {
		a.files.InUse.MarkChanged(f.Path)
		a.recheckStages()
		return
	}
	if !errors.Is(err, engine.ErrLost) {
		return
	}
	u, unknown := a.findDevice(name)
	if unknown != nil {
		return
	}
	for _, lost := range a.lostDevices(a.deviceAtFault(u, err)) {
		a.markLost(lost, err)
	}
}

// lostDevices returns the devices that an engine.ErrLost on one device is about. A worker may have
// served other devices too, or only the other end of a copy.
func (a *Agent) lostDevices(atFault *localDevice) (lost []*localDevice) {
	for _, u := range a.devices {
		s, _ := u.open()
		if worker, ok := s.(engine.Supervised); ok && worker.Err() != nil || !ok && u == atFault {
			lost = append(lost, u)
		}
	}
	return lost
}

// recheckWorkers wakes watchWorkers. It does not block.
func (a *Agent) recheckWorkers() {
	select {
	case a.lostWorker <- struct{}{}:
	default:
	}
}

// watchWorkers marks the devices of a lost worker process at once, even if no stage uses them. It
// publishes the loss itself, because recoverDevices may be waiting for another worker to start.
func (a *Agent) watchWorkers(ctx context.Context) error {
	for {
		select {
		case <-a.lostWorker:
		case <-ctx.Done():
			return nil
		}
		for _, u := range a.devices {
			s, _ := u.open()
			if worker, ok := s.(engine.Supervised); ok && worker.Err() != nil {
				a.markLost(u, worker.Err())
			}
		}
		a.publishLost(ctx)
	}
}

// lossCause classifies an engine.ErrLost. It returns "" for any other failure of a device.
func lossCause(err error) event.Cause {
	switch {
	case errors.Is(err, engine.ErrWorkerFrozen):
		return event.CauseWorkerFrozen
	case errors.Is(err, engine.ErrWorkerExited):
		return event.CauseWorkerExited
	case errors.Is(err, engine.ErrHung):
		return event.CauseHung
	}
	return ""
}

// markLost records that a device is lost, unless that is known.
func (a *Agent) markLost(u *localDevice, err error) {
	u.mu.Lock()
	already := u.lost != nil
	if !already {
		u.lost = err
	}
	u.mu.Unlock()
	if already {
		return
	}
	a.cfg.Events.Emit(event.DeviceChanged{On: a.eventSource(), Device: string(u.info.ID), Lost: err.Error(), Cause: lossCause(err)})
	a.recheckStages()
}

// recheckStages triggers freeing the stages that cannot continue.
func (a *Agent) recheckStages() {
	select {
	case a.losses <- struct{}{}:
	default: // revive looks at all devices
	}
}

// checkStages returns why this node's stages of a plan cannot continue, or nil.
func (a *Agent) checkStages(p *pb.Plan) error {
	if err := errors.Join(a.claims.lost(p), a.files.InUse.Check(p)); err != nil {
		return err
	}
	for _, name := range listUsedDevices(loader.OwnSeats(p, a.ID(), a.node.Incarnation())) {
		if u, err := a.findDevice(name); err == nil {
			if _, err := u.open(); err != nil {
				return err
			}
		}
	}
	return nil
}

// recoverDevices reports lost devices, frees their stages, and reopens the devices with
// exponential backoff.
func (a *Agent) recoverDevices(ctx context.Context, wake func()) error {
	wait := reopenMinBackoff
	var again <-chan time.Time
	for {
		select {
		case <-a.losses:
			wait = reopenMinBackoff
		case <-again:
			wait = backoff.Double(wait, reopenMinBackoff, reopenMaxBackoff)
		case <-ctx.Done():
			return nil
		}
		a.publishLost(ctx)
		wake()
		again = nil
		left, full := a.reopen(ctx)
		if full {
			wait = fullRetryInterval
			a.unloadComfyUI(ctx) // No plan can name the GPU before it is open and measured.
		}
		a.publishLost(ctx)
		if left > 0 {
			again = time.After(wait)
		} else {
			wake()
		}
	}
}

// reopen tries to reopen every lost device and returns how many are still lost. full reports that
// one of them only lacks free memory.
func (a *Agent) reopen(ctx context.Context) (left int, full bool) {
	for _, u := range a.devices {
		u.mu.Lock()
		lost, old := u.lost, u.session
		u.mu.Unlock()
		if lost == nil {
			continue
		}
		if old != nil && a.serve.Uses(old) {
			left++ // its stages are being freed
			continue
		}
		if err := a.reopenDevice(ctx, u); err != nil {
			left, full = left+1, full || errors.Is(err, engine.ErrFull)
			continue
		}
		a.unloads.recordSuccess()
		if old != nil {
			_ = old.Close() // it was lost
		}
		a.cfg.Events.Emit(event.DeviceChanged{On: a.eventSource(), Device: string(u.info.ID)})
	}
	return left, full
}

// reopenDevice gives a lost device a new session, and calibrates it if it has been full so far.
func (a *Agent) reopenDevice(ctx context.Context, u *localDevice) error {
	s, err := a.cfg.Engine.Open(ctx, u.info.ID)
	if err != nil {
		return err
	}
	started := false
	err = a.rates.CalibrateLate(ctx, string(u.info.ID), s, func() {
		started = true
		a.log.Info("measuring a GPU that is no longer full", "device", string(u.info.ID))
		u.setLost(errMeasuring)
		a.publishLost(ctx)
	})
	if err == nil {
		err = a.attach(ctx, u, s)
	}
	if err != nil {
		if started {
			u.setLost(err)
		}
		return errors.Join(err, s.Close())
	}
	a.kernels.Prepare(ctx, string(u.info.ID))
	return nil
}

// publishLost updates the available and the lost devices in the node's record. A paused GPU is listed as lost, so that
// plans move off it.
func (a *Agent) publishLost(ctx context.Context) {
	a.publish(ctx, func(r *pb.NodeRecord) {
		r.Lost = nil
		if budget := a.pinningBudget(); budget != nil {
			r.PinnedMemoryBytes = budget
		}
		for _, u := range a.devices {
			name := string(u.info.ID)
			at := slices.IndexFunc(r.Devices, func(d *pb.Device) bool { return d.Name == name })
			_, err := u.open()
			use := u.readOtherUse()
			if err == nil && !use.isPaused {
				if at < 0 {
					at = len(r.Devices)
					r.Devices = append(r.Devices, a.describeDevice(u))
				}
				r.Devices[at].OtherUse = use.Cause
				continue
			}
			lost := u.describeLoss("the GPU is paused while " + use.Detail)
			lost.OtherUse = use.Cause
			if err != nil {
				lost = u.describeLoss(errors.Unwrap(err).Error())
			}
			r.Lost = append(r.Lost, lost)
			if at >= 0 {
				r.Devices = slices.Delete(r.Devices, at, at+1)
			}
		}
		slices.SortStableFunc(r.Devices, func(x, y *pb.Device) int { return a.deviceIndex(x.Name) - a.deviceIndex(y.Name) })
	})
}

func (a *Agent) deviceIndex(device string) int {
	return slices.IndexFunc(a.devices, func(u *localDevice) bool { return string(u.info.ID) == device })
}
