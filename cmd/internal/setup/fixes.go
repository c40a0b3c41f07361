// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"cmp"
	"strings"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/internal/problems"
)

// The general fixes for a user without distorch's commands.
const (
	portFix = "Connect both PCs to the same network, turn off any VPN, and allow distorch in the firewalls of both."
	gpuFix  = "Restart that PC. If the problem stays, update the driver of its GPU."
)

// adaptFix returns the fix of one of `doctor`'s checks for a PC on which the manager starts the agent.
func adaptFix(check, fix string) string {
	const place = "where ComfyUI or distorch is started. Then close that program and start it again"
	fix = strings.ReplaceAll(nameFirewallButton(fix), "where the agent is started", place)
	switch check {
	case problems.CheckLink:
		return "Connect both PCs by cable to gigabit ports."
	case problems.CheckNode:
		return "Check that it is on, awake and connected."
	case problems.CheckGPU:
		return cmp.Or(flow.RemoveCommands(fix), gpuFix)
	case problems.CheckPort:
		if flow.NamesCommand(fix) {
			return portFix
		}
	}
	return fix
}
