// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"context"
	"slices"

	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/model/tensor"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// uploadFolder is the optional part of Brought that names the folder of its files.
type uploadFolder interface {
	Folder() (dir string, limit tensor.Bytes)
}

// measureUploadDisk returns the read rate of the disk with uploaded weights, in bytes per second. A node
// without checkpoints needs it, because the planner offloads nothing to a disk of unknown rate.
// It returns 0 if no device runs recorded models, if the folder holds no more than the RAM, or if the
// measurement fails.
func (a *Agent) measureUploadDisk(ctx context.Context, devices []*pb.Device) float64 {
	folder, ok := a.cfg.Brought.(uploadFolder)
	if !ok || !slices.ContainsFunc(devices, func(d *pb.Device) bool { return d.RecordingVersion > 0 }) {
		return 0
	}
	dir, limit := folder.Folder()
	if limit <= a.cfg.Memory {
		return 0
	}
	disk, err := measure.Folder(ctx, dir)
	if err != nil {
		a.log.Warn("cannot measure the disk's read rate, so uploaded weights must fit in memory", "path", dir, "error", err)
	}
	return disk.PerSecond
}
