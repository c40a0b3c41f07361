// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

// AllowFirewallLabel is the label of AllowFirewall, which the fixes of problems name.
const AllowFirewallLabel = "Allow in Windows Firewall"

func button(id, label string) screen.Action { return screen.Action{ID: id, Label: label} }

func primaryButton(id, label string) screen.Action {
	return screen.Action{ID: id, Label: label, Style: screen.Primary}
}

func dangerButton(id, label string) screen.Action {
	return screen.Action{ID: id, Label: label, Style: screen.Danger}
}

var (
	cancelButton = button(Cancel, "Cancel")
	removeButton = button(Remove, "Remove from this PC")
)

func newScreen(state screen.State, title, text string, actions ...screen.Action) screen.Screen {
	return screen.Screen{State: state, Title: title, Text: text, Actions: append([]screen.Action{}, actions...)}
}

func addWarning(s *screen.Screen, what, fix string) {
	s.Problems = append(s.Problems, screen.Problem{Severity: screen.Warning, What: what, Fix: fix})
}

// Offers reports whether a screen has an action with the id.
func Offers(s screen.Screen, id string) bool {
	return slices.ContainsFunc(s.Actions, func(a screen.Action) bool { return a.ID == id })
}

// Describe returns the screen for the facts.
func Describe(f Facts) screen.Screen { return adaptScreen(describeStep(f)) }

func describeStep(f Facts) screen.Screen {
	if isAskingAboutNetwork(f) {
		return askAboutNetwork(*f.PublicNetwork)
	}
	switch d := f.Dialog; d.Step {
	case Idle, Opening:
		return describeStatus(f)
	case Preparing:
		return newScreen(screen.Starting, "Preparing this PC", "This can take a minute.")
	case HandingOver:
		return newScreen(screen.Starting, "Waiting for distorch", "Another ComfyUI or distorch window on this PC is starting or stopping it. If this lasts, close that one.")
	case Inviting:
		return describeInvitation(f)
	case Searching:
		return describeSearch(f)
	case Connecting:
		return newScreen(screen.Waiting, "Connecting to "+d.Peer, "Both PCs will show six digits.", cancelButton)
	case Comparing, Confirmed:
		return describeDigits(f)
	case AskingToLeave:
		return describeMembership(f)
	case AskingToRemovePC:
		return newScreen(screen.Consent, "Remove "+d.Peer+"?", "It loses its access to your PCs until you pair it again. Its files stay there, including its copies of your models.",
			dangerButton(ConfirmRemovePC+":"+d.Peer, "Remove "+d.Peer), cancelButton)
	case AskingToInstall, Installing:
		return describeInstallation(f)
	case AskingForComfyUI:
		return describeProposal(f)
	case AskingToDeleteCopies, ChangingCopies:
		return describeCopiesDialog(f)
	case Failed:
		return describeFailure(f)
	default:
		return describeRemoval(d)
	}
}

func describeInvitation(f Facts) screen.Screen {
	d := f.Dialog
	s := newScreen(screen.Inviting, "Waiting for your other PC", `Open distorch on the other PC and click "Share this GPU". This invitation lasts ten minutes.`)
	if len(d.Addresses) > 0 {
		s.Text += " If it does not find this PC, type " + d.Addresses[0] + " there."
	} else {
		addWarning(&s, "This PC is not on a home network.", "Connect it to the other PC's network. For a VPN or a public address, set DISTORCH_ADDRESS and restart.")
	}
	if d.Error != "" {
		addWarning(&s, d.Error, "Start the next attempt on the other PC.")
	}
	if !f.HasPeers {
		for _, other := range d.Inviters {
			addWarning(&s, other.Name+" is also waiting for a PC.", `Keep waiting on the PC where you press Run. On the other one, click "Share this GPU instead".`)
		}
		s.Actions = append(s.Actions, button(ShareGPU, "Share this GPU instead"))
	}
	s.Actions = append(s.Actions, cancelButton)
	return addFirewall(s, f)
}

func describeSearch(f Facts) screen.Screen {
	s := newScreen(screen.Searching, "Looking for your other PC", `Click "Add a PC" in the distorch tab of the ComfyUI where you press Run.`)
	if len(f.Dialog.Inviters) > 0 {
		s.Title, s.Text = "Choose a PC", "Choose the PC that may use this GPU."
	}
	if f.Dialog.Error != "" {
		s.Problems = []screen.Problem{{Severity: screen.Error, What: f.Dialog.Error, Fix: "Choose the PC if it is listed, or type the address exactly as its distorch tab shows it."}}
	}
	for _, pc := range f.Dialog.Inviters {
		label := "Share this GPU with " + pc.Name
		if slices.ContainsFunc(f.Dialog.Inviters, func(other Inviter) bool { return other != pc && other.Name == pc.Name }) {
			label += " (" + pc.Address + ")"
		}
		s.Actions = append(s.Actions, primaryButton(JoinFound+":"+pc.Address, label))
	}
	s.Actions = append(s.Actions, screen.Action{ID: JoinTyped, Label: "Connect", Field: &screen.Field{Label: "Address of the other PC, such as 192.168.1.10"}})
	if f.HasComfyUI {
		s.Text += ` If you press Run on this PC, click "Add a PC instead".`
		s.Actions = append(s.Actions, button(AddPC, "Add a PC instead"))
	}
	s.Actions = append(s.Actions, cancelButton)
	return s
}

func describeDigits(f Facts) screen.Screen {
	d := f.Dialog
	if d.Error != "" { // an interceptor could replace the attempt while the user walks between the PCs
		s := newScreen(screen.Consent, "A new attempt has other digits", "Continue only if you have started it on your other PC.", cancelButton, button(ShowDigits, "Show the new digits"))
		addWarning(&s, d.Error, "Compare the digits again, even if the earlier ones matched.")
		return s
	}
	text := "That PC, named " + d.Peer + ", will be able to use this PC's GPU and to read its models. " + describeDiskUse(f.Owner.Copies)
	if f.Role == First {
		text = "That PC, named " + d.Peer + ", will be able to read your models and the data of your prompts."
	}
	s := newScreen(screen.Confirming, "Compare the digits", "Confirm only if your other PC shows these digits now. "+text,
		primaryButton(Match+":"+d.AttemptID, "The digits match"), button(Differ+":"+d.AttemptID, "They differ"))
	if d.Step == Confirmed {
		s = newScreen(screen.Waiting, "Waiting for "+d.Peer, "Confirm the digits there too.", cancelButton)
	}
	s.Digits = d.Digits
	return s
}

func describeMembership(f Facts) screen.Screen {
	text, leave := "It was paired with another PC, and must leave that cluster first.", dangerButton(LeaveAndShare, "Leave it and continue")
	if f.Dialog.IsCoordinator {
		text = "It coordinates that cluster. Without another coordinator, leaving ends the cluster for all its PCs."
	}
	switch f.Dialog.Action {
	case AddPC:
		leave.ID = LeaveAndAdd
	case UseGPUs:
		leave.ID = LeaveAndUse
	}
	return newScreen(screen.Consent, "This PC already belongs to a cluster", text+" Your model files are kept.", primaryButton(KeepCluster, "Keep using it"), leave, cancelButton)
}

func describeInstallation(f Facts) screen.Screen {
	d := f.Dialog
	if d.Step == Installing {
		s := newScreen(screen.Installing, "Installing PyTorch", "You can cancel and continue later.", cancelButton)
		if strings.HasPrefix(d.Action, InstallComfyUI) {
			s.Title = "Installing ComfyUI"
		}
		s.Progress = &d.Progress
		return s
	}
	s := newScreen(screen.Consent, "This PC needs PyTorch", "The PCs are paired. To run models here, distorch downloads and installs:", primaryButton(InstallTorch, "Install PyTorch"), removeButton)
	if id := d.Proposal.RecipeID; id != "" {
		s = newScreen(screen.Consent, "This PC needs ComfyUI", "The PCs are paired. "+describeJobs(f)+
			` "Install PyTorch" omits ComfyUI, so this PC then takes no queued prompts. To run models here, distorch downloads and installs:`,
			primaryButton(InstallComfyUI+":"+id, installComfyUILabel), button(InstallTorch, "Install PyTorch"), removeButton)
	}
	s.Items = d.Items
	warnOfObstacle(&s, f)
	return s
}

func describeFailure(f Facts) screen.Screen {
	d := f.Dialog
	s := newScreen(screen.Failed, "Setup has stopped", d.Error, primaryButton(d.Action, "Try again"), cancelButton)
	switch id, _, _ := strings.Cut(d.Action, ":"); id {
	case AddPC:
		s.Title = "Pairing has not finished"
	case Remove:
		s.Title = "The removal is incomplete"
	case ConfirmDeleteCopies, ChangeCopies:
		s.Title = "The change of the copies has failed"
	case InstallTorch:
		s.Title = "PyTorch is not installed"
	case InstallComfyUI, ReviewComfyUI, ReviewPacks:
		s.Title = "The installation has not finished"
	case Retry:
		s.Actions[1] = removeButton // cancelling would repeat the failed step
	}
	return s
}

func describeRemoval(d Dialog) (s screen.Screen) {
	switch d.Step {
	case Listing:
		s = newScreen(screen.Removing, "Listing distorch's files", "Nothing is deleted yet.", cancelButton)
	case AskingToRemove:
		s = newScreen(screen.Removing, "Remove distorch from this PC?", "Your own models, workflows and images are kept. This removes:", dangerButton(ConfirmRemove, "Remove"), cancelButton)
	case Deleting:
		s = newScreen(screen.Removing, "Removing distorch", "Leaving the cluster and deleting the files.")
	default:
		s = newScreen(screen.Removed, "distorch was removed from this PC", "You can now delete the node pack's folder or the program that you downloaded.")
	}
	s.Items = d.Items
	return s
}

func addFirewall(s screen.Screen, f Facts) screen.Screen {
	if f.IsElevating {
		addWarning(&s, "Windows asks for an administrator's consent.", "Accept its prompt, which may be behind this window.")
		return s
	}
	s.Problems = slices.Concat(s.Problems, f.Firewall)
	c := f.Child.Cluster
	hasClosedPort := c.Self != nil && c.Self.HasClosedPort || slices.ContainsFunc(c.Others, func(n Node) bool { return n.HasClosedPort })
	if len(f.Firewall) > 0 || f.IsWindows && hasClosedPort { // the rules may be unreadable
		s.Actions = slices.Insert(s.Actions, 0, primaryButton(AllowFirewall, AllowFirewallLabel))
		if f.FirewallError != "" {
			s.Problems = append(s.Problems, screen.Problem{Severity: screen.Error, What: "The firewall was not changed.", Fix: f.FirewallError})
		}
	}
	return s
}
