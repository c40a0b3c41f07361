// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"cmp"
	"context"
	"os"
	"reflect"
	"slices"
	"time"

	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/internal/base/workfile"
)

// workStatusInterval is how often the agent compares its work with the recorded status.
const workStatusInterval = time.Second

// recordWork keeps the status for the owner's screen current until ctx ends. An idle agent writes nothing.
func (a *Agent) recordWork(ctx context.Context) {
	dir := a.cfg.Sharing.DataDir
	if dir == "" || !a.cfg.Sharing.RecordWork {
		return
	}
	defer func() { _ = workfile.Remove(dir) }() // Readers ignore the status of a process that has ended.
	var recorded workfile.Status
	_, endedBefore := a.serve.CountRuns()
	for {
		open, ended := a.serve.CountRuns()
		status := workfile.Status{PID: os.Getpid(), Devices: a.describeDevices(open > 0 || ended != endedBefore)}
		endedBefore = ended
		status.Copy, status.Failure = a.files.ReadCopyStatus()
		if !reflect.DeepEqual(status, recorded) {
			recorded = status
			if err := workfile.Write(dir, status); err != nil {
				a.log.Debug("cannot record the work status", "error", err)
				recorded = workfile.Status{}
			}
		}
		if !backoff.Sleep(ctx, workStatusInterval) {
			return
		}
	}
}

// describeDevices returns the activity of each GPU, or of the CPU if there is none. Runs are counted for the whole
// node, so hasRun applies to every device with a model.
func (a *Agent) describeDevices(hasRun bool) (devices []workfile.Device) {
	shown := slices.DeleteFunc(slices.Clone(a.devices), func(u *localDevice) bool { return u.info.Kind == "cpu" })
	if len(shown) == 0 {
		shown = a.devices
	}
	loaded := a.listLoadedGPUs()
	hasModel := func(u *localDevice) bool {
		return slices.Contains(loaded, string(u.info.ID)) || a.guests.HasChild(string(u.info.ID))
	}
	// A follower in another node's process group hosts no stage of its own.
	isFollower := !slices.ContainsFunc(shown, hasModel) && !a.groups.Empty()
	for _, u := range shown {
		activity := workfile.Idle
		switch use := u.readOtherUse(); {
		case use.isPaused && use.Cause == pausefile.CauseGPUBusy:
			activity = workfile.Yielding
		case u.loads.Load() > 0:
			activity = workfile.Loading
		case hasRun && (hasModel(u) || isFollower), a.findChild(u).GetWorking():
			activity = workfile.Computing
		case a.rates.IsMeasuring() || a.isTryingKernels.Load():
			activity = workfile.Measuring
		case hasModel(u):
			activity = workfile.Holding
		}
		devices = append(devices, workfile.Device{Name: cmp.Or(u.info.Model, string(u.info.ID)), Activity: activity})
	}
	return devices
}
