// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import "github.com/distorch/distorch/cmd/internal/setup/screen"

// The answers to the question about a public network. HomeNetwork is followed by a colon and the network's id, so that
// a late click cannot apply to another network.
const (
	HomeNetwork  = "home-network"
	OtherNetwork = "other-network"
)

// Network is a network in Windows' list.
type Network struct{ ID, Name string }

// isAskingAboutNetwork reports whether the question is shown. It covers an invitation without ending it.
func isAskingAboutNetwork(f Facts) bool {
	step := f.Dialog.Step
	return f.IsAskingAboutNetwork && f.PublicNetwork != nil && (step == Idle || step == Opening || step == Inviting)
}

func askAboutNetwork(network Network) screen.Screen {
	const text = "Windows treats it as a public network, and keeps your other PCs out. With your consent, Windows " +
		"marks only this network as private, and allows distorch on private networks. The network's other devices " +
		"can then find this PC and use the folders that it shares. Do not do this in a café, a hotel or a dormitory."
	return newScreen(screen.Consent, `Is "`+network.Name+`" your home network?`, text,
		primaryButton(HomeNetwork+":"+network.ID, "Yes, it is my home network"), button(OtherNetwork, "No"))
}
