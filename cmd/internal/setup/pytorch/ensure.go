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
// the current installation has another recipe. No guest child may be running.
//
// The recipe must come from the operator's settings, because its packs may be on private hosts.
func EnsureComfyUI(ctx context.Context, r recipe.Recipe, report func(screen.Progress)) (_ ComfyUI, err error) {
	if c := InspectComfyUI(); c.ID() != r.ID() {
		var p Plan
		if p, err = NewPlan(device.Discover(ctx, device.Options{}), Versions{}); err == nil {
			p.packScope = fetch.AllHosts
			err = p.InstallComfyUI(ctx, r, report)
		}
	} else if !c.HasCurrentPack() {
		report(screen.Progress{Text: "Updating distorch's node pack"})
		err = Plan{dir: c.environment, readSpace: diskspace.Read}.RefreshOwnPack(ctx)
	}
	if err != nil {
		return ComfyUI{}, err
	}
	DeleteOldComfyUIs()
	return InspectComfyUI(), nil
}
