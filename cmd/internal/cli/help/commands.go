// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package help

import (
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// groups orders the top-level commands. A command that is not named here is listed
// under "Other commands".
var groups = []struct{ title, commands string }{
	{"Start here", "quickstart comfy setup plan up open pair token agent run status doctor"},
	{"Deployments", "deploy undeploy deployments apply models stream"},
	{"Cluster", "nodes events cordon uncordon drain lend coordinator coordinators"},
	{"This machine", "pause resume service firewall config backup restore leave remove"},
	{"Measuring and testing", "devices allocation calibrate bench forecast verify compare"},
}

// Commands returns the subcommands of cmd: in groups for the root, otherwise in one
// section. It returns nil if cmd has none.
func Commands(cmd *cobra.Command) []Section {
	var rest []Entry
	for _, sub := range cmd.Commands() {
		if sub.IsAvailableCommand() {
			rest = append(rest, Entry{sub.Name(), sub.Short})
		}
	}
	if len(rest) == 0 {
		return nil
	}
	if cmd.HasParent() {
		return []Section{{"Commands", rest}}
	}
	var sections []Section
	for _, g := range groups {
		s := Section{Title: g.title}
		for name := range strings.FieldsSeq(g.commands) {
			if i := slices.IndexFunc(rest, func(e Entry) bool { return e.Name == name }); i >= 0 {
				s.Entries = append(s.Entries, rest[i])
				rest = slices.Delete(rest, i, i+1)
			}
		}
		sections = append(sections, s)
	}
	return append(sections, Section{"Other commands", rest})
}
