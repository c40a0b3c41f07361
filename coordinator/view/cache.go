// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package view

import pb "github.com/distorch/distorch/proto/distorch/v1"

// Locations of a cache entry.
const (
	OnGPU    = "gpu" // on the devices that compute, which may be processors
	InRAM    = "ram"
	Unloaded = "unloaded"
)

// States that the model cache gives a deployment.
const (
	Evicted = "evicted" // idle and off the GPUs; it loads on its next use
	Waiting = "waiting" // for runs of other deployments to end
)

// CacheState returns Evicted or Waiting, or "" if the deployment is neither.
func CacheState(d *pb.DeploymentStatus) string {
	cache := d.GetCache()
	switch {
	case cache != nil && !cache.GetInUse() && cache.GetLocation() != OnGPU:
		return Evicted
	case cache.GetWaiting(), d.GetPlan().GetEviction().GetWaiting():
		return Waiting
	}
	return ""
}
