// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import "github.com/distorch/distorch/cmd/internal/setup/screen"

// offerOwnGPUs adds the button "Use this PC's GPUs" in ComfyUI's tab. The node pack removes it on a PC with fewer than
// two GPUs, because the manager cannot count them before its node has started.
func offerOwnGPUs(s screen.Screen, f Facts) screen.Screen {
	if !f.IsPage {
		s.Actions = append([]screen.Action{primaryButton(UseGPUs, "Use this PC's GPUs")}, s.Actions...)
	}
	return s
}

// describeSinglePC returns the screen of a running cluster that listens only on loopback.
func describeSinglePC(f Facts) screen.Screen {
	add := button(AddPC, "Add a PC")
	if len(f.Child.Cluster.Self.GPUs) < 2 {
		return newScreen(screen.Waiting, "No other GPU can help right now", "ComfyUI works as usual meanwhile.", add)
	}
	s := newScreen(screen.Ready, "Your GPUs are ready", "Press Run as usual.", add)
	s.IsSinglePC = true
	if f.NetworkSetting == "" {
		s.Text += " Only this PC can connect to distorch."
	}
	return s
}

// warnOfNetworkSetting adds a warning if a setting of the user opens a port of a single PC to the network.
func warnOfNetworkSetting(s screen.Screen, f Facts) screen.Screen {
	if f.NetworkSetting != "" {
		addWarning(&s, "Other PCs may reach distorch's ports.",
			"The cause is "+f.NetworkSetting+". Remove it and restart ComfyUI, if only this PC should connect.")
	}
	return s
}
