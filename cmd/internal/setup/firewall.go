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

func (s *localSystem) checkFirewall(ctx context.Context) []screen.Problem {
	f, err := firewall.OpenFor(s.programPath())
	if err != nil { // not Windows
		return nil
	}
	return describeFirewall(f.Read(ctx), advertise.ChooseAddress(ctx, s.Config.DataDir, false))
}

// describeFirewall returns doctor's warnings for the network of an IP address.
func describeFirewall(state *firewall.State, ip string) (problems []screen.Problem) {
	for _, f := range diagnose.Firewall(state, ip+":0") {
		if f.Severity == diagnose.Warning {
			problems = append(problems, screen.Problem{Severity: screen.Warning, What: "Network " + f.Subject + ": " + f.Text, Fix: nameFirewallButton(f.Mend)})
		}
	}
	return problems
}

// nameFirewallButton replaces the command in a fix by the button that runs it.
func nameFirewallButton(fix string) string {
	return strings.ReplaceAll(fix, "distorch firewall allow", `click "`+flow.AllowFirewallLabel+`"`)
}

func (s *localSystem) allowFirewall(ctx context.Context) error {
	f, err := firewall.OpenFor(s.programPath())
	if err != nil {
		return err
	}
	return f.Allow(ctx, true)
}

// findFirewallRules reports whether Windows Firewall has rules for the program's copy.
func (s *localSystem) findFirewallRules(ctx context.Context) (_ firewall.Firewall, hasRules bool) {
	f, err := firewall.OpenFor(s.programPath())
	return f, err == nil && len(f.Read(ctx).Rules) > 0
}
