// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"errors"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/backoff"
)

// surveyInterval is how often a sharing PC compares its ComfyUI with the first PC's.
const surveyInterval = 10 * time.Second

// firstReportInterval is how often a consent that waits for the first PC's report looks for it.
const firstReportInterval = 2 * time.Second

// survey holds the ComfyUIs that a sharing PC compares.
type survey struct {
	sender recipe.Report   // its Version is empty while it is unknown
	own    pytorch.ComfyUI // installed by distorch
	owners pytorch.Offer   // of the owner's ComfyUI
	// hasOldPack is true until the agent has given own the running program's node pack.
	hasOldPack bool
	// obstacle is a sentence with the fix if the first PC answers, but has reported no ComfyUI that distorch can install.
	obstacle string
}

// isOwnInUse reports whether the installed recipe has the owner's consent.
func (v survey) isOwnInUse(stored storedState) bool { return v.own.ID() == stored.RecipeID }

// findMissingPacks reports whether jobs lack one of the first PC's packs that distorch can install, or any of them.
func (v survey) findMissingPacks(stored storedState) (lacksInstallable, lacksAny bool) {
	isOwnInUse := v.isOwnInUse(stored)
	names := slices.Collect(maps.Keys(v.owners.Setup.Packs))
	ownerHas := func(name string) bool {
		return !isOwnInUse && slices.ContainsFunc(names, func(own string) bool { return strings.EqualFold(own, name) })
	}
	for _, pack := range v.sender.Packs {
		isInstalled := isOwnInUse && slices.ContainsFunc(v.own.Packs, pack.Equal) && v.own.Skipped[pack.Folder()] == ""
		if !isInstalled && !ownerHas(pack.Folder()) && !ownerHas(v.sender.Names[pack.Folder()]) {
			return true, true
		}
	}
	for name := range v.sender.Refusals {
		lacksAny = lacksAny || !ownerHas(name)
	}
	return false, lacksAny
}

// compare returns the facts for the screen.
func (v survey) compare(stored storedState) (own flow.OwnComfyUI) {
	if v.isOwnInUse(stored) {
		own = flow.OwnComfyUI{Version: v.own.Version, HasPacks: v.own.HasPacks(), Warnings: slices.Sorted(maps.Values(v.own.Skipped))}
	}
	lacksComfyUI := own.Version == "" && (!stored.ComfyUI.canRunJobs() || v.owners.Refusal != "")
	if v.sender.Version == "" {
		if lacksComfyUI {
			own.Obstacle = v.obstacle
		}
		return own
	}
	_, own.LacksPacks = v.findMissingPacks(stored)
	if own.Version == "" {
		own.IsOutdated = lacksComfyUI
	} else {
		own.IsOutdated = own.Version != v.sender.Version || own.HasPacks && v.own.ID() != v.sender.ID() || v.hasOldPack
	}
	return own
}

// takeSurvey updates m.survey. The first PC's last report stays while that PC does not answer.
func (m *manager) takeSurvey(ctx context.Context) survey {
	stored, _ := m.snapshot()
	found, err := m.system.surveyComfyUIs(ctx, stored.ComfyUI)
	m.mu.Lock()
	defer m.mu.Unlock()
	if err != nil {
		m.log.Debug("cannot read the other machine's version of ComfyUI", "error", err)
		found.sender = m.survey.sender
	}
	if cause, isUnusable := errors.AsType[recipe.ReportError](err); isUnusable {
		found.obstacle = toSentence(cause.Error())
	}
	if ctx.Err() == nil {
		m.survey = found
	}
	return found
}

func (m *manager) watchComfyUIs(ctx context.Context) {
	for {
		if m.takeSurvey(ctx); !backoff.Sleep(ctx, surveyInterval) {
			return
		}
	}
}

// propose shows a consent, and remembers its recipe for the click.
func (m *manager) propose(ctx context.Context, r recipe.Recipe, d flow.Dialog) {
	d.Proposal.RecipeID, d.Items = r.ID(), slices.Concat(r.Items(), d.Items)
	if len(r.Packs) > 0 {
		d.Proposal.PackWarning = recipe.PackWarning
	}
	m.update(ctx, func(f *flow.Facts) { f.Dialog, m.proposed = d, r })
}

// askToInstallTorch shows the first consent of a PC without PyTorch. It adds ComfyUI as soon as the first PC has
// reported its version, and blocks until then or until ctx ends.
func (m *manager) askToInstallTorch(ctx context.Context, items []string) {
	d := flow.Dialog{Step: flow.AskingToInstall, Items: items}
	for {
		if version := m.takeSurvey(ctx).sender.Version; version != "" {
			m.propose(ctx, recipe.Recipe{Version: version}, d)
			return
		}
		if m.show(ctx, d); !backoff.Sleep(ctx, firstReportInterval) {
			return
		}
	}
}

// reviewComfyUI returns the operation that shows the consent to the first PC's version, with or without its packs.
func (m *manager) reviewComfyUI(withPacks bool) func(context.Context) error {
	return func(ctx context.Context) error {
		found := m.takeSurvey(ctx)
		stored, _ := m.snapshot()
		d, r := flow.Dialog{Step: flow.AskingForComfyUI}, recipe.Recipe{Version: found.sender.Version}
		if withPacks {
			r, d.Proposal.Warnings = found.sender.Recipe, slices.Sorted(maps.Values(found.sender.Refusals))
		}
		if lacksInstallable, _ := found.findMissingPacks(stored); r.Version == "" || !lacksInstallable && !found.compare(stored).IsOutdated {
			m.show(ctx, d)
			return nil
		}
		var err error
		if d.Items, err = m.system.planComfyUI(ctx); err == nil {
			m.propose(ctx, r, d)
		}
		return err
	}
}

// startComfyUIAction performs an action about distorch's own ComfyUI. It requires m.mu.
func (m *manager) startComfyUIAction(id, action string) {
	switch id {
	case flow.ReviewComfyUI, flow.ReviewPacks:
		m.begin(flow.Preparing, id, m.reviewComfyUI(id == flow.ReviewPacks))
	case flow.InstallComfyUI:
		m.begin(flow.Installing, action, m.installComfyUI(m.proposed, action), m.runRole)
	case flow.DeleteComfyUI:
		m.begin(flow.Preparing, id, m.stopSupervisor, m.deleteComfyUI, m.runRole)
	}
}

// installComfyUI returns the operation that installs a recipe and stores the consent. The agent keeps running until
// the installation is complete, and a failure changes no consent.
func (m *manager) installComfyUI(r recipe.Recipe, action string) func(context.Context) error {
	return func(ctx context.Context) error {
		if err := m.system.installComfyUI(ctx, r, func(p screen.Progress) {
			m.show(ctx, flow.Dialog{Step: flow.Installing, Action: action, Progress: p})
		}); err != nil {
			return err
		}
		_ = m.stopSupervisor(ctx) // The installation has replaced the previous one, even after a late Cancel.
		m.storeOrLog(func(s *storedState) {
			s.RecipeID, s.JobConsent, s.ConsentCluster = r.ID(), flow.Allowed, m.system.readClusterID()
		})
		m.system.deleteOldComfyUIs()
		m.takeSurvey(ctx)
		return nil
	}
}

func (m *manager) deleteComfyUI(context.Context) error {
	if err := m.system.deleteComfyUI(); err != nil {
		return err
	}
	return m.store(func(s *storedState) { s.RecipeID = "" })
}
