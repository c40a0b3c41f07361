// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import (
	"slices"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

// The ids of the actions for distorch's own ComfyUI. InstallComfyUI is followed by a colon and the id of a recipe,
// so that a late click cannot consent to another one.
const (
	ReviewComfyUI  = "review-comfyui"
	ReviewPacks    = "review-packs"
	InstallComfyUI = "install-comfyui"
	DeleteComfyUI  = "delete-comfyui"
)

const installComfyUILabel = "Install ComfyUI"

// OwnComfyUI compares the ComfyUI that runs this PC's jobs with the first PC's.
type OwnComfyUI struct {
	Version    string // of distorch's own ComfyUI if jobs use it, and otherwise empty
	HasPacks   bool   // jobs may use node packs in it
	IsOutdated bool   // distorch could install a ComfyUI where none runs jobs, or could update its own
	LacksPacks bool   // the first PC has a node pack that jobs cannot use here
	Warnings   []string
	// Obstacle is a sentence with the fix if no ComfyUI runs jobs here, and the first PC's cannot be installed.
	Obstacle string
}

// Proposal is an installation of ComfyUI that waits for the owner's consent.
type Proposal struct {
	RecipeID    string // empty if nothing can be installed
	PackWarning string // empty without packs
	Warnings    []string
}

func addWarnings(s *screen.Screen, sentences []string) {
	for _, sentence := range sentences {
		addWarning(s, sentence, "")
	}
}

// offerOwnComfyUI adds the buttons for distorch's own ComfyUI to a sharing PC's screen.
func offerOwnComfyUI(s screen.Screen, f Facts) screen.Screen {
	own, first := f.OwnComfyUI, nameFirstPC(f)
	var offers []screen.Action
	switch {
	case own.HasPacks && own.IsOutdated:
		s.Text += " ComfyUI or its node packs differ from those of " + first + ", so some workflows cannot use them."
		offers = append(offers, primaryButton(ReviewPacks, "Update ComfyUI and node packs"))
	case own.IsOutdated && own.Version != "":
		s.Text += " ComfyUI differs from that of " + first + ", so some workflows cannot use it."
		offers = append(offers, primaryButton(ReviewComfyUI, "Update ComfyUI"))
	case own.IsOutdated:
		s.Text = "This PC has no ComfyUI that can run jobs for " + first + `, so it takes no queued prompts until you click "` +
			installComfyUILabel + `". ` + s.Text
		offers = append(offers, primaryButton(ReviewComfyUI, installComfyUILabel))
	}
	if own.LacksPacks && !(own.HasPacks && own.IsOutdated) {
		s.Text += " Jobs here cannot use some node packs of " + first + " until you add them."
		offers = append(offers, button(ReviewPacks, "Add node packs"))
	}
	s.Actions = slices.Concat(offers, s.Actions)
	if own.Version != "" {
		s.Text += " Jobs use distorch's own ComfyUI " + own.Version + "."
		s.Actions = append(s.Actions, button(DeleteComfyUI, "Delete distorch's ComfyUI"))
	}
	addWarnings(&s, own.Warnings)
	warnOfObstacle(&s, f)
	return s
}

// warnOfObstacle explains why a screen does not offer the ComfyUI that this PC lacks.
func warnOfObstacle(s *screen.Screen, f Facts) {
	if f.OwnComfyUI.Obstacle != "" {
		addWarning(s, "This PC takes no queued prompts without ComfyUI, and cannot install one yet.", f.OwnComfyUI.Obstacle)
	}
}

// describeProposal returns the consent to an installation of ComfyUI.
func describeProposal(f Facts) screen.Screen {
	p := f.Dialog.Proposal
	title, label := "Install ComfyUI for "+nameFirstPC(f)+"?", installComfyUILabel
	text := describeJobs(f) + " A ComfyUI that you installed is not changed, and its models are shared."
	if p.PackWarning != "" {
		title, label = "Install the node packs of "+nameFirstPC(f)+"?", "Install and allow these packs"
		text += " " + p.PackWarning
	}
	s := newScreen(screen.Consent, title, text+" distorch downloads and installs:", primaryButton(InstallComfyUI+":"+p.RecipeID, label), button(Cancel, "Not now"))
	s.Items = f.Dialog.Items
	if p.RecipeID == "" {
		s = newScreen(screen.Consent, "No node pack can be added", "distorch installs a pack only from its public source.", button(Cancel, "Back"))
	}
	addWarnings(&s, p.Warnings)
	return s
}
