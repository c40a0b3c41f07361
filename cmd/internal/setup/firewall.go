// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"strings"

	"github.com/distorch/distorch/agent/diagnose"
	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/firewall"
)

// askOrAllowFirewall handles the firewall's button. A public network needs the user's answer first. It requires m.mu.
func (m *manager) askOrAllowFirewall() {
	if m.facts.PublicNetwork != nil {
		m.facts.IsAskingAboutNetwork = true
		return
	}
	m.startElevation("")
}

// declinePublicNetwork requires m.mu.
func (m *manager) declinePublicNetwork() {
	m.facts.IsAskingAboutNetwork = false
	m.facts.FirewallError = "distorch stays closed on a public network. Connect this PC to your home network."
}

// startElevation shows Windows' prompt and changes the firewall. networkID may be empty. It requires m.mu.
func (m *manager) startElevation(networkID string) {
	m.facts.IsAskingAboutNetwork = false
	m.facts.IsElevating = true
	m.startJob(m.ctx, func(ctx context.Context) {
		failure := ""
		if err := m.system.allowFirewall(ctx, networkID); err != nil {
			failure = toSentence(err.Error())
		}
		m.readFirewall(ctx)
		m.update(ctx, func(f *flow.Facts) {
			f.FirewallError = failure
			f.IsElevating = false
		})
	})
}

func (m *manager) readFirewall(ctx context.Context) {
	problems, publicNetwork := m.system.checkFirewall(ctx)
	m.update(ctx, func(f *flow.Facts) {
		f.Firewall = problems
		f.PublicNetwork = publicNetwork
		f.IsAskingAboutNetwork = f.IsAskingAboutNetwork && publicNetwork != nil
	})
}

func (s *localSystem) checkFirewall(ctx context.Context) ([]screen.Problem, *flow.Network) {
	f, err := firewall.OpenFor(s.programPath())
	if err != nil { // not Windows
		return nil, nil
	}
	return describeFirewall(f.Read(ctx), advertise.ChooseAddress(ctx, s.Config.DataDir, false))
}

// describeFirewall returns the warnings for the network of an IP address, and that network if its Public profile keeps
// other PCs out.
func describeFirewall(state *firewall.State, ip string) (problems []screen.Problem, publicNetwork *flow.Network) {
	if network, isClosed := state.FindClosedPublicNetwork(ip); isClosed {
		problem := screen.Problem{
			Severity: screen.Warning,
			What:     `Windows treats the network "` + network.Name + `" as public, and keeps other PCs out.`,
			Fix:      `If it is your home network, click "` + flow.AllowFirewallLabel + `".`,
		}
		return []screen.Problem{problem}, &flow.Network{ID: network.ID(), Name: network.Name}
	}
	for _, f := range diagnose.Firewall(state, ip+":0") {
		if f.Severity == diagnose.Warning {
			problems = append(problems, screen.Problem{Severity: screen.Warning, What: "Network " + f.Subject + ": " + f.Text, Fix: nameFirewallButton(f.Mend)})
		}
	}
	return problems, nil
}

// nameFirewallButton replaces the command in a fix by the button that runs it.
func nameFirewallButton(fix string) string {
	return strings.ReplaceAll(fix, "distorch firewall allow", `click "`+flow.AllowFirewallLabel+`"`)
}

func (s *localSystem) allowFirewall(ctx context.Context, networkID string) error {
	f, err := firewall.OpenFor(s.programPath())
	if err != nil {
		return err
	}
	if networkID != "" {
		return f.AllowAtHome(ctx, networkID, true)
	}
	return f.Allow(ctx, true)
}

// findFirewallRules reports whether Windows Firewall has rules for the program's copy.
func (s *localSystem) findFirewallRules(ctx context.Context) (_ firewall.Firewall, hasRules bool) {
	f, err := firewall.OpenFor(s.programPath())
	return f, err == nil && len(f.Read(ctx).Rules) > 0
}
