// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package firewall

import (
	"context"
	"encoding/json"
	"strings"
	"testing"
)

func newPublicNetwork(name string, adapter uint32, ip string) Network {
	return Network{Name: name, Interface: adapter, Profile: Public, IsEnabled: true, Addresses: []string{ip}}
}

func TestAllowAtHomeChangesOnlyThatNetwork(t *testing.T) {
	home := newPublicNetwork(`O'Neil's "Wi-Fi"`, 12, "10.0.0.2")
	vpn := newPublicNetwork("VPN", 7, "10.8.0.2")
	for name, tc := range map[string]struct {
		id         string
		isElevated bool
		want       string // A part of the only script that changes something. Empty means an error.
	}{
		"elevated":        {home.ID(), true, "Set-NetConnectionProfile -InterfaceIndex 12 -NetworkCategory Private"},
		"prompt":          {home.ID(), false, "allow --home-network " + home.ID() + " --no-prompt' -Verb RunAs"},
		"another network": {newPublicNetwork("Hotel", 12, "").ID(), true, ""},
		"invalid id":      {home.ID() + "' x", false, ""},
	} {
		var changes []string
		f := Firewall{IsElevated: tc.isElevated, Run: func(_ context.Context, script string) ([]byte, error) {
			if script != readScript {
				changes = append(changes, script)
			}
			return json.Marshal(State{Networks: []Network{vpn, home}})
		}}
		err := f.AllowAtHome(t.Context(), tc.id, true)
		all := strings.Join(changes, "")
		if tc.want == "" && (err == nil || all != "") || tc.want != "" && (err != nil || len(changes) != 1) {
			t.Errorf("%s: got %v and the scripts %q", name, err, changes)
		}
		hasRule := strings.Contains(all, "New-NetFirewallRule")
		if !strings.Contains(all, tc.want) || strings.Contains(all, "Neil") || hasRule != (name == "elevated") {
			t.Errorf("%s: ran %s", name, all)
		}
	}
}

func TestFindClosedPublicNetwork(t *testing.T) {
	for name, tc := range map[string]struct {
		change func(*State)
		want   bool
	}{
		"public":           {func(*State) {}, true},
		"private rule":     {func(s *State) { s.Rules = []Rule{{Profiles: Private}} }, true},
		"cancelled prompt": {func(s *State) { s.Rules = []Rule{{Profiles: Public, Blocks: true}} }, true},
		"accepted prompt":  {func(s *State) { s.Rules = []Rule{{Profiles: Public}} }, false},
		"private":          {func(s *State) { s.Networks[1].Profile = Private }, false},
		"firewall off":     {func(s *State) { s.Networks[1].IsEnabled = false }, false},
		"only the VPN":     {func(s *State) { s.Networks = s.Networks[:1] }, false},
	} {
		state := State{Networks: []Network{
			newPublicNetwork("VPN", 7, "10.8.0.2"),
			newPublicNetwork("Home", 12, "10.0.0.2"),
		}}
		tc.change(&state)
		got, isFound := state.FindClosedPublicNetwork("10.0.0.2")
		if isFound != tc.want || isFound && got.Name != "Home" {
			t.Errorf("%s: got %v, %v", name, got, isFound)
		}
	}
}
