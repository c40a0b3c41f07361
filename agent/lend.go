// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"errors"
	"strings"
	"time"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/serve"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/event"
	"github.com/distorch/distorch/model/tensor"
)

// lending configures how device memory is lent to other programs.
func (a *Agent) lending() serve.Lending {
	return serve.Lending{
		Device:  a.session,
		Resolve: a.resolveDevice,
		Refresh: func(ctx context.Context, device string) {
			if u, err := a.findDevice(device); err == nil {
				a.refreshMemory(ctx, u)
				if a.serve.Lent(device) == 0 {
					u.tracker().BeginLoan()
				}
			}
		},
		Unused: func(device string, lent tensor.Bytes) tensor.Bytes {
			if u, err := a.findDevice(device); err == nil {
				return u.tracker().UnusedLoan(lent)
			}
			return lent
		},
		Restored: func(ctx context.Context, device string) {
			if u, err := a.findDevice(device); err == nil {
				a.reclaimMemory(ctx, u)
			}
			a.updateRAMLimit(ctx, true)
		},
		Bus:       a.rates.HostToDevice,
		Followers: a.groups.Tenants,
		GiveUp:    a.stepCaches.GiveUp,
		EvictIdle: a.stepCaches.EvictIdle,
		Changed: func(device string, lent tensor.Bytes) {
			a.cfg.Events.Emit(event.MemoryLent{On: a.eventSource(), Device: device, Bytes: uint64(lent)})
		},
	}
}

// fullDeviceTimeout bounds a lend request's wait for a full GPU. The node pack gives up after 10 s.
const fullDeviceTimeout = 7 * time.Second

// resolveDevice returns the name of the device with this name or UUID, or else the argument. Device
// numbers differ between programs, so a client beside the agent sends the UUID. The client has
// usually just freed the GPU, so a full one gets some time to be opened.
func (a *Agent) resolveDevice(ctx context.Context, nameOrUUID string) string {
	bare := func(uuid string) string { return strings.TrimPrefix(strings.ToLower(uuid), "gpu-") }
	for _, u := range a.devices {
		if string(u.info.ID) != nameOrUUID && (u.info.UUID == "" || bare(u.info.UUID) != bare(nameOrUUID)) {
			continue
		}
		ctx, cancel := context.WithTimeout(ctx, fullDeviceTimeout)
		defer cancel()
		for {
			if _, err := u.open(); !errors.Is(err, engine.ErrFull) || !backoff.Sleep(ctx, 100*time.Millisecond) {
				return string(u.info.ID)
			}
		}
	}
	return nameOrUUID
}
