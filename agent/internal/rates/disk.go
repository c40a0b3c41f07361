// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package rates

import (
	"context"
	"path/filepath"
	"slices"

	"github.com/distorch/distorch/agent/catalog"
	"github.com/distorch/distorch/agent/measure"
	"github.com/distorch/distorch/model/tensor"
)

// probeBytes is how much of a checkpoint LoadRate reads.
const probeBytes = 64 << 20

// UploadFolder is the cache of the weights that clients have uploaded.
type UploadFolder interface {
	Folder() (dir string, limit tensor.Bytes)
}

// LoadRate returns the read rate of the disk with the node's weights, or zero if it is unknown. The planner offloads
// nothing to a disk of unknown rate. The sources are, in this order: the host device's calibration if that covers the
// folder of the largest checkpoint, the start of that file, and a temporary file in the folder of uploads.
func (m *Meter) LoadRate(ctx context.Context, host string, files *catalog.Listing) (disk measure.Disk) {
	largest := catalog.Largest(files.Entries)
	dir, canOffload := m.findOffloadFolder()
	if m.cfg.Fixed != nil && (largest != nil || canOffload) {
		return measure.Disk{PerSecond: m.cfg.Fixed.Disk, Cold: true}
	}
	if largest != nil {
		folder, err := filepath.Abs(filepath.Dir(largest.Path))
		if c := m.find(host).calibration; err == nil && c != nil && c.Disk.Bytes.PerSecond > 0 && c.Disk.Folder == folder {
			return measure.Disk{PerSecond: c.Disk.Bytes.PerSecond, Uncertainty: c.Disk.Bytes.Uncertainty, Cold: c.Disk.Cold}
		}
		if disk, err = measure.File(ctx, largest.Path, probeBytes); err != nil {
			m.log.Warn("cannot measure the disk's read rate", "path", largest.Path, "error", err)
		}
	}
	if disk.PerSecond > 0 || !canOffload {
		return disk
	}
	disk, err := measure.Folder(ctx, dir)
	if err != nil {
		m.log.Warn("cannot measure the disk's read rate, so uploaded weights must fit in memory", "path", dir, "error", err)
	}
	return disk
}

// findOffloadFolder returns the folder of uploads, and whether a plan may offload weights to it. That requires a
// device that runs recorded models, and a folder that holds more than the RAM.
func (m *Meter) findOffloadFolder() (dir string, canOffload bool) {
	if m.cfg.Uploads == nil {
		return "", false
	}
	dir, limit := m.cfg.Uploads.Folder()
	return dir, limit > m.cfg.Memory && slices.ContainsFunc(m.devices, func(u *device) bool { return u.info.RecordingVersion > 0 })
}
