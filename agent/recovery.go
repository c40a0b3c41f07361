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
	"github.com/distorch/distorch/internal/backoff"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/checkpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// The waits between tries to open a device that was lost.
const (
	reopenMinBackoff = time.Second
	reopenMaxBackoff = time.Minute
)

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
	u = a.deviceAtFault(u, err)
	name = string(u.info.ID)
	u.mu.Lock()
	already := u.lost != nil
	if !already {
		u.lost = err
	}
	u.mu.Unlock()
	if already {
		return
	}
	a.cfg.Events.Emit(event.DeviceChanged{On: a.eventSource(), Device: name, Lost: err.Error()})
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
	for _, own := range loader.OwnSeats(p, a.ID(), a.node.Incarnation()) {
		names := loader.DevicesOf(own)
		for _, t := range own.Tiers {
			if t.Kind == pb.BlockTier_DONOR {
				names = append(names, t.Device)
			}
		}
		for _, name := range names {
			if u, err := a.findDevice(name); err == nil {
				if _, err := u.open(); err != nil {
					return err
				}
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
		if left := a.reopen(ctx); left > 0 {
			again = time.After(wait)
		} else {
			a.publishLost(ctx)
			wake()
		}
	}
}

// reopen tries to reopen every lost device and returns how many are still lost.
func (a *Agent) reopen(ctx context.Context) (left int) {
	for _, u := range a.devices {
		u.mu.Lock()
		lost, old := u.lost, u.session
		u.mu.Unlock()
		if lost == nil {
			continue
		}
		if a.serve.Uses(old) {
			left++ // its stages are being freed
			continue
		}
		s, err := a.cfg.Engine.Open(ctx, u.info.ID)
		if err != nil {
			left++
			continue
		}
		_ = old.Close() // it was lost
		u.mu.Lock()
		u.session, u.lost = s, nil
		u.mu.Unlock()
		a.cfg.Events.Emit(event.DeviceChanged{On: a.eventSource(), Device: string(u.info.ID)})
	}
	return left
}

// publishLost updates the available and the lost devices in the node's record.
func (a *Agent) publishLost(ctx context.Context) {
	a.publish(ctx, func(r *pb.NodeRecord) {
		r.Lost = nil
		for _, u := range a.devices {
			name := string(u.info.ID)
			at := slices.IndexFunc(r.Devices, func(d *pb.Device) bool { return d.Name == name })
			_, err := u.open()
			switch {
			case err == nil && at < 0:
				r.Devices = append(r.Devices, a.describeDevice(u))
			case err != nil:
				r.Lost = append(r.Lost, &pb.LostDevice{Name: name, Reason: errors.Unwrap(err).Error()})
				if at >= 0 {
					r.Devices = slices.Delete(r.Devices, at, at+1)
				}
			}
		}
		slices.SortStableFunc(r.Devices, func(x, y *pb.Device) int { return a.deviceIndex(x.Name) - a.deviceIndex(y.Name) })
	})
}

func (a *Agent) deviceIndex(device string) int {
	return slices.IndexFunc(a.devices, func(u *localDevice) bool { return string(u.info.ID) == device })
}
