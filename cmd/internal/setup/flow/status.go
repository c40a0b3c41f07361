// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import (
	"cmp"
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

// describeStatus returns the screen of a PC on which no dialog needs the user.
func describeStatus(f Facts) (s screen.Screen) {
	switch {
	case f.External != "":
		return newScreen(screen.External, "distorch already runs on this PC",
			"It runs "+f.External+", and setup does not change it. Add a PC with `distorch pair`, or stop it to continue here.")
	case f.Child.IsRemoved:
		s = newScreen(screen.Failed, "This PC is no longer paired", `To share this GPU again, click "Add a PC" on your other PC, and "Pair again" here.`,
			primaryButton(LeaveAndShare, "Pair again"))
	case hasFault(f.Child):
		s = describeFault(f)
	case f.Child.Crashes >= MaxCrashes:
		s = newScreen(screen.Failed, "distorch cannot run on this PC", "It starts by itself within a minute after this problem is solved:", primaryButton(Retry, "Try again"))
		s.Problems = []screen.Problem{f.Child.Problem}
	case f.Dialog.Step == Opening:
		return newScreen(screen.Starting, "Starting distorch", `Meanwhile, click "Share this GPU" on your other PC.`, cancelButton)
	case f.Role == "" && f.HasComfyUI:
		s = newScreen(screen.New, "Use your other PCs", `Click "Add a PC" on the PC where you press Run, and "Share this GPU" on the other one.`,
			primaryButton(AddPC, "Add a PC"), button(ShareGPU, "Share this GPU"), removeButton)
		return offerOwnGPUs(s, f)
	case f.Role == "":
		return newScreen(screen.New, "Help your other PC", "Let the ComfyUI on your other PC use this PC's GPU.", primaryButton(ShareGPU, "Share this GPU"), removeButton)
	case f.Role == First:
		s = explainAbsences(addNodes(describeFirst(f), f), f)
	default:
		s = offerOwnComfyUI(offerDirectJobs(addNodes(describeSecond(f), f), f), f)
	}
	if f.Role == First && isAlone(f) {
		s.Actions = append(s.Actions, button(ShareGPU, "Share this GPU instead"))
		if !f.IsSinglePC && s.State != screen.Failed {
			s = offerOwnGPUs(s, f)
		}
	} else if f.Role == Second && !f.Child.Cluster.IsReachable && !f.Child.IsRemoved {
		s.Actions = append(s.Actions, button(ShareGPU, "Pair again"))
	}
	s = addCopies(s, f)
	if f.IsPage || f.StartsAtLogin {
		s.Actions = append(s.Actions, screen.Action{ID: Autostart, Label: "Start at login", Checked: &f.StartsAtLogin})
	}
	s.Actions = append(s.Actions, removeButton)
	if f.IsSinglePC {
		return warnOfNetworkSetting(s, f)
	}
	return addFirewall(s, f)
}

// isAlone reports whether no PC has ever joined this PC's cluster, or all have been removed.
func isAlone(f Facts) bool {
	c := f.Child.Cluster
	return !f.HasPeers || c.Self != nil && len(c.Others) == 0 && f.Joining == ""
}

const measuringText = "The first start measures the PC's speed."

func describeFirst(f Facts) screen.Screen {
	c, add := f.Child.Cluster, button(AddPC, "Add a PC")
	switch {
	case f.IsPaused:
		return newScreen(screen.Paused, "Paused", "The cluster does not use this PC's GPU until you resume.", primaryButton(Resume, "Resume"), add)
	case f.Joining != "":
		return newScreen(screen.Waiting, "Paired with "+f.Joining, "Waiting for it to start. Its own screen shows the progress.", add)
	case c.Self == nil:
		return newScreen(screen.Starting, "Starting distorch", measuringText, add)
	case len(c.Others) == 0 && f.IsSinglePC:
		return describeSinglePC(f)
	case len(c.Others) == 0 && len(c.Self.GPUs) > 1:
		return newScreen(screen.Ready, "No other PC yet", "The GPUs of this PC can work together without one.", add)
	case len(c.Others) == 0:
		return newScreen(screen.Ready, "No other PC yet", "ComfyUI works as usual until you add one.", primaryButton(AddPC, "Add a PC"))
	case !slices.ContainsFunc(c.Others, func(n Node) bool { return !n.IsAbsent && !n.CannotHelp && !n.IsPaused }):
		text := "ComfyUI works as usual meanwhile."
		if len(c.Self.GPUs) > 1 {
			text = "The other GPUs of this PC can still help."
		}
		return newScreen(screen.Waiting, "No other PC can help right now", text, add)
	}
	return newScreen(screen.Ready, "Your PCs are ready", "Press Run as usual."+describeNextClicks(c.Others), add)
}

// describeNextClicks returns a sentence for each connected PC that takes no queued prompts. Each begins with a space.
func describeNextClicks(nodes []Node) string {
	var text strings.Builder
	for _, n := range nodes {
		if n.IsAbsent || !n.LacksComfyUI && !n.RefusesJobs {
			continue
		}
		label := allowJobsLabel
		if n.LacksComfyUI {
			label = installComfyUILabel
		}
		text.WriteString(" " + n.Name + ` takes no queued prompts until you click "` + label + `" there.`)
	}
	return text.String()
}

// UpdateFix is the fix for PCs with different versions of distorch.
const UpdateFix = "Update both PCs to the same version of distorch, and restart it or ComfyUI."

// addNodes adds this PC's problems. On the first PC it also lists the others, with the cause if one cannot help.
func addNodes(s screen.Screen, f Facts) screen.Screen {
	self := f.Child.Cluster.Self
	if self == nil {
		return s
	}
	s.Problems = slices.Clone(self.Problems)
	if f.Role == Second && len(self.GPUs) == 0 && !self.CannotHelp && !self.IsPaused {
		addWarning(&s, "This PC uses only its CPU, which is much slower than a GPU.", "If it has a GPU, install the GPU's driver and restart the PC.")
	}
	for _, n := range f.Child.Cluster.Others {
		if !n.IsAbsent && n.Version != self.Version && !n.HasOtherProtocol && !self.HasOtherProtocol {
			addWarning(&s, n.Name+" has distorch "+n.Version+", and this PC has "+self.Version+".", UpdateFix)
		}
		if f.Role == First {
			s.Actions = append(s.Actions, button(RemovePC+":"+n.Name, "Remove "+n.Name))
		}
		if f.Role != First || n.Name == f.Joining {
			continue
		}
		s.Items = append(s.Items, n.Name+": "+summariseNode(n))
		if n.CannotHelp || n.HasFullGPU && !n.IsAbsent {
			s.Problems = append(s.Problems, n.Problems...)
		}
	}
	return s
}

func summariseNode(n Node) string {
	switch {
	case n.IsAbsent:
		return "not connected"
	case n.CannotHelp:
		return "cannot help yet"
	case n.IsPaused:
		return "paused"
	}
	return cmp.Or(strings.Join(n.GPUs, ", "), "CPU only")
}
