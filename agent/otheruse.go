// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"github.com/distorch/distorch/agent/internal/sharing"
	"github.com/distorch/distorch/internal/base/pausefile"
)

// gpuUse is an observation that another program uses some GPUs.
type gpuUse struct {
	pausefile.Status
	gpus []string
}

// otherUse is the state of a GPU that another program uses. The zero value means that none does.
type otherUse struct {
	pausefile.Status
	isPaused bool // Plans must leave the GPU, while the node's other GPUs keep working.
}

func (u *localDevice) readOtherUse() otherUse {
	u.mu.Lock()
	defer u.mu.Unlock()
	return u.otherUse
}

// setOtherUses records the pauses of the GPUs, by name, and reports whether one has changed. Without mayPause, the
// GPUs are only marked.
func (a *Agent) setOtherUses(pauses map[string]sharing.Pause, mayPause bool) (hasChanged bool) {
	for _, u := range a.devices {
		pause := pauses[string(u.info.ID)]
		use := otherUse{Status: pause.Status, isPaused: mayPause && pause.IsUnloaded()}
		if use == u.readOtherUse() {
			continue
		}
		u.mu.Lock()
		u.otherUse = use
		u.mu.Unlock()
		a.log.Info("use of a GPU by other programs has changed",
			"device", string(u.info.ID), "reason", use.Detail, "paused", use.isPaused)
		hasChanged = true
	}
	return hasChanged
}

// listGPUs describes the node's GPUs for package sharing.
func (a *Agent) listGPUs() (gpus []sharing.GPU) {
	for _, u := range a.devices {
		if d := u.info; !d.Unified {
			gpus = append(gpus, sharing.GPU{
				Name: string(d.ID), Model: d.Model, IsIntegrated: d.Integrated, IsSampled: a.isSampled(u),
			})
		}
	}
	return gpus
}

// isSampled reports whether the load of a device can be read.
func (a *Agent) isSampled(u *localDevice) bool {
	return u.info.Kind == "cuda" || u.info.Simulated && a.cfg.Sharing.WatchGPUs != nil
}

// listLoadedGPUs returns the names of the GPUs on which a stage runs.
func (a *Agent) listLoadedGPUs() (names []string) {
	for _, u := range a.devices {
		if s, err := u.open(); err == nil && a.serve.Uses(s) {
			names = append(names, string(u.info.ID))
		}
	}
	return names
}
