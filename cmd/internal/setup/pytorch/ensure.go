// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

import (
	"context"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/fetch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/diskspace"
)

// EnsureComfyUI returns an installation of a recipe with the running program's node pack. It uses the network only if
// the current installation has another recipe, or needs a retry. No guest child may be running.
//
// The recipe must come from the operator's settings, because its packs may be on private hosts.
func EnsureComfyUI(ctx context.Context, r recipe.Recipe, report func(screen.Progress)) (ComfyUI, error) {
	return ensureComfyUI(ctx, r, func() (Plan, error) { return NewPlan(device.Discover(ctx, device.Options{}), Versions{}) }, report)
}

func ensureComfyUI(ctx context.Context, r recipe.Recipe, newPlan func() (Plan, error), report func(screen.Progress)) (ComfyUI, error) {
	if c := InspectComfyUI(); c.ID() != r.ID() || c.NeedsRetry {
		p, err := newPlan()
		if err == nil {
			p.packScope = fetch.AllHosts
			err = p.InstallComfyUI(ctx, r, report)
		}
		if err != nil && c.ID() != r.ID() { // After a failed retry, the current installation still works.
			return ComfyUI{}, err
		}
	}
	if c := InspectComfyUI(); !c.HasCurrentPack() {
		report(screen.Progress{Text: "Updating distorch's node pack"})
		if err := (Plan{dir: c.environment, readSpace: diskspace.Read}).RefreshOwnPack(ctx); err != nil {
			return ComfyUI{}, err
		}
	}
	DeleteOldComfyUIs()
	return InspectComfyUI(), nil
}

// isFromSettings reports whether EnsureComfyUI runs the installation.
func (p Plan) isFromSettings() bool { return p.packScope == fetch.AllHosts }
