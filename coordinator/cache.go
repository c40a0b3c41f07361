// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/distorch/distorch/coordinator/endpoint"
	"github.com/distorch/distorch/coordinator/reconcile"
	pb "github.com/distorch/distorch/proto/distorch/v1"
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

// Replicas returns a deployment's status without asking its agents. Unless demand is nil, it first
// records the independent work of the client of OnBehalf, for which a cache entry may gain replicas.
// The compute times of its stages follow the devices' present speeds. Errors are gRPC's.
func (c *Coordinator) Replicas(ctx context.Context, deployment string, demand *pb.Demand) (*pb.DeploymentStatus, error) {
	st, _, err := c.State(ctx)
	if err != nil {
		return nil, err
	}
	spec := st.Specs[deployment].Value
	if spec == nil {
		return nil, toStatus(unknownDeployment(st, deployment))
	}
	if demand != nil {
		c.cache.SetDemand(spec, clientOf(ctx), demand, time.Now())
	}
	d := c.statusOf(st, deployment)
	d.Plan = proto.CloneOf(d.Plan)
	if seconds := reconcile.CurrentComputeSeconds(c.snapshot(st), deployment); len(seconds) == len(d.Plan.GetStages()) {
		for i, s := range d.Plan.GetStages() {
			if s.Forecast != nil {
				s.Forecast.ComputeSeconds = seconds[i]
			}
		}
	}
	return d, nil
}

// EndRun releases the cache entries that a client's run holds.
func (c *Coordinator) EndRun(client, run string) { c.cache.EndRun(client, run) }
