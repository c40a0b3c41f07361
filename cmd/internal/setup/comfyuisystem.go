// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"errors"
	"slices"

	"github.com/distorch/distorch/agent/device"
	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// The settings that choose the ComfyUI of jobs.
const (
	jobCommandKey = "agent.direct_jobs.command"
	jobVersionKey = "agent.direct_jobs.comfyui"
	jobPacksKey   = "agent.direct_jobs.packs"
)

// DefaultClient is the name of the first PC's ComfyUI after a setup by clicks.
const DefaultClient = clientName

// choosesComfyUI reports whether a setting of the user names the ComfyUI or the clients of jobs. A consent on
// the screen names the paired PC, so it must not extend to other clients.
func (o Options) choosesComfyUI() bool {
	return slices.ContainsFunc([]string{jobCommandKey, jobVersionKey, jobPacksKey, jobClientsKey}, o.isConfigured)
}

// ReadReport returns what a client has reported about its ComfyUI. The data directory must hold a node's identity.
func ReadReport(ctx context.Context, cfg *config.Config, client string) (recipe.Report, error) {
	ctx, cancel := context.WithTimeout(ctx, cfg.Client.Timeout)
	defer cancel()
	dir, err := identity.OpenDir(cfg.DataDir)
	if err != nil {
		return recipe.Report{}, err
	}
	creds, err := dir.Load(identity.SlotNode)
	if err != nil {
		return recipe.Report{}, err
	}
	st, err := openStore(ctx, dir, creds)
	if err != nil {
		return recipe.Report{}, err
	}
	defer st.Close()
	machine, err := store.Get(ctx, st, store.ClientMachineKey(client))
	if err != nil && !errors.Is(err, store.ErrNotFound) {
		return recipe.Report{}, err
	}
	return recipe.ReadReport(machine.Value.GetComfyui())
}

func (s *localSystem) surveyComfyUIs(ctx context.Context, owners *ComfyUI) (found survey, err error) {
	if s.choosesComfyUI() {
		return survey{}, nil
	}
	found.own = pytorch.InspectComfyUI()
	found.hasOldPack = !found.own.HasCurrentPack()
	if owners.canRunJobs() {
		if found.owners, err = pytorch.ReadOffer(owners.GuestCommand[len(owners.GuestCommand)-1]); err != nil {
			return found, err // That ComfyUI is starting for the first time, so its packs are not known.
		}
	}
	found.sender, err = ReadReport(ctx, s.Config, clientName)
	return found, err
}

func (s *localSystem) planComfyUI(ctx context.Context) (_ []string, err error) {
	if s.torchPlan, err = PlanTorch(ctx, s.Options); err != nil {
		return nil, err
	}
	return s.torchPlan.ComfyUIItems(), nil
}

// PlanTorch chooses a PyTorch for this PC, in the version of the cluster's other nodes if they answer.
func PlanTorch(ctx context.Context, o Options) (pytorch.Plan, error) {
	s := &localSystem{Options: o}
	inventory := addTorchGPUs(device.Discover(ctx, device.Options{}), func() []diagnose.TorchDevice { return s.examineTorch(ctx).Devices })
	nodes, _, err := s.listNodes(ctx, flow.Second)
	return o.choosePlan(inventory, nodes, err)
}

func (s *localSystem) installComfyUI(ctx context.Context, r recipe.Recipe, report func(screen.Progress)) error {
	if err := s.claimNewEnvironment(); err != nil {
		return err
	}
	return s.torchPlan.InstallComfyUI(ctx, r, report)
}

func (s *localSystem) deleteOldComfyUIs()   { pytorch.DeleteOldComfyUIs() }
func (s *localSystem) deleteComfyUI() error { return pytorch.DeleteComfyUI() }
