// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import "github.com/distorch/distorch/cmd/internal/setup/screen"

// Consent is the owner's answer to the question about jobs. It is empty until the owner has answered.
type Consent string

// The answers.
const (
	Allowed  Consent = "allowed"
	Declined Consent = "declined"
)

const (
	allowJobsLabel     = "Allow ComfyUI jobs"
	allowAllNodesLabel = "Allow all installed nodes"
	allNodesWarning    = "Anyone who can use the other PC's ComfyUI may be able to run any code here, and read your files."
)

// describeJobs returns what the consent to jobs allows.
func describeJobs(f Facts) string {
	return "With ComfyUI jobs, " + nameFirstPC(f) + " may run ComfyUI's own nodes on this PC, " +
		"which then computes as ComfyUI does. It can list and load the model files in this PC's shared folders, " +
		"including pickle files such as .ckpt."
}

// offerDirectJobs adds the question about jobs to a sharing PC's screen, or a checkbox once it is answered.
func offerDirectJobs(s screen.Screen, f Facts) screen.Screen {
	if !f.CanRunJobs {
		return s
	}
	if f.JobConsent != Allowed && (f.OwnComfyUI.Version != "" || !f.OwnComfyUI.IsOutdated) {
		s.Text = `This PC takes no queued prompts until you click "` + allowJobsLabel + `". ` + s.Text
	}
	s.Text += " " + describeJobs(f)
	switch {
	case f.AllowsAllNodes && f.HasAllNodesSetting:
		s.Text += " Your setting agent.direct_jobs.all_nodes adds your node packs and compilers. " + allNodesWarning
	case f.OwnComfyUI.HasPacks:
		s.Text += " It may also use the node packs that you have added, which can run any code."
	case !f.AllowsAllNodes:
		s.Text += " It gets no access to this PC's images, workflows or history."
	}
	if f.JobConsent == "" {
		s.Actions = append([]screen.Action{primaryButton(AllowJobs, allowJobsLabel), button(DeclineJobs, "Not now")},
			s.Actions...)
		return s
	}
	// Each state has its own id, so that a late click cannot allow jobs that another window has just forbidden.
	box := screen.Action{ID: AllowJobs, Label: allowJobsLabel, Checked: new(f.JobConsent == Allowed)}
	if f.JobConsent == Allowed {
		box.ID = DeclineJobs
	}
	s.Actions = append(s.Actions, box)
	if f.JobConsent == Allowed && !f.HasAllNodesSetting {
		return offerAllNodes(s, f)
	}
	return s
}

// offerAllNodes adds the checkbox of the second consent, with its warning.
func offerAllNodes(s screen.Screen, f Facts) screen.Screen {
	s.Text += ` "` + allowAllNodesLabel + `" adds your node packs and compilers. ` + allNodesWarning
	box := screen.Action{ID: AllowAllNodes, Label: allowAllNodesLabel, Checked: new(f.AllowsAllNodes)}
	if f.AllowsAllNodes {
		box.ID = DeclineAllNodes
	}
	s.Actions = append(s.Actions, box)
	return s
}
