// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"fmt"

	"github.com/distorch/distorch/coordinator/endpoint"
)

// FreeRequest has the fields of ComfyUI's POST /free.
type FreeRequest struct {
	UnloadModels bool // evict cache entries from the GPUs
	FreeMemory   bool // evict them from the GPUs and from RAM
}

// FreeResult names the cache entries that Free concerned, sorted.
type FreeResult struct {
	Freed    []string
	Deferred []string // in use: they are evicted when their runs have ended
}

// Free evicts all cache entries and leaves operators' deployments alone. It returns when the
// agents have released the GPU memory of the idle entries, or after 30 s.
func (c *Coordinator) Free(ctx context.Context, req FreeRequest) (FreeResult, error) {
	if !req.UnloadModels && !req.FreeMemory {
		return FreeResult{}, nil
	}
	if client, ok := Client(ctx); ok {
		c.cache.EndRun(client, "")
	}
	result, err := c.cache.Free(ctx, req.FreeMemory)
	return FreeResult(result), toStatus(err)
}

// FreeDevices is like Free, but evicts only the idle cache entries that use one of the devices. Each is NODE/DEVICE,
// or a node for all its devices. With FreeMemory, an entry keeps its weights on other devices if it can.
func (c *Coordinator) FreeDevices(ctx context.Context, req FreeRequest, devices []string) (FreeResult, error) {
	st, err := c.reader.read(ctx)
	if err != nil {
		return FreeResult{}, err
	}
	for _, name := range devices {
		if err := checkDeviceName(st, name); err != nil {
			return FreeResult{}, toStatus(fmt.Errorf("devices: %w", err))
		}
	}
	result, err := c.cache.FreeDevices(ctx, clientOf(ctx), devices, func(string) bool { return req.FreeMemory })
	return FreeResult(result), toStatus(err)
}

// Hold keeps a cache entry from being evicted during a request of a run, and has it loaded if it
// was evicted. The run keeps the entry after release, until EndRun or a timeout. A run that has
// not begun first waits while another deployment waits for the entry's memory, so that clients
// take turns. The client is that of OnBehalf. For other deployments Hold does nothing.
func (c *Coordinator) Hold(ctx context.Context, deployment, run string, begun bool) (release func(), err error) {
	release, err = c.cache.Hold(ctx, clientOf(ctx), deployment, run, begun)
	if _, waited := errors.AsType[*endpoint.WaitedError](err); !waited {
		err = toStatus(err)
	}
	return release, err
}

// EndRun releases the cache entries that a client's run holds.
func (c *Coordinator) EndRun(client, run string) { c.cache.EndRun(client, run) }
