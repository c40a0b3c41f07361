// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package firewall

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"regexp"
	"slices"
)

// privateScript is a format for the index of an adapter.
const privateScript = `
Set-NetConnectionProfile -InterfaceIndex %d -NetworkCategory Private`

var idPattern = regexp.MustCompile(`^\d+-[0-9a-f]{16}$`)

var errOtherNetwork = errors.New("this PC is no longer connected to that network; connect it, and try again")

// ID identifies a network by its adapter and its name. Unlike the name, it is safe on a command line.
func (n Network) ID() string {
	digest := sha256.Sum256([]byte(n.Name))
	return fmt.Sprintf("%d-%x", n.Interface, digest[:8])
}

// FindClosedPublicNetwork returns the network in which this machine has an IP address, if its profile is Public and no
// rule allows the program there. Allow alone does not open such a network.
func (s *State) FindClosedPublicNetwork(ip string) (_ Network, isFound bool) {
	if slices.ContainsFunc(s.Rules, func(r Rule) bool { return r.Profiles&Public != 0 && !r.Blocks }) {
		return Network{}, false
	}
	for _, n := range s.Networks {
		if slices.Contains(n.Addresses, ip) {
			return n, n.Profile == Public && n.IsEnabled && !n.AllowsRest
		}
	}
	return Network{}, false
}

// AllowAtHome is Allow that also gives the network with an ID the Private profile, after the same single prompt. Other
// networks keep their profiles. It changes nothing if the adapter has connected to another network meanwhile.
func (f Firewall) AllowAtHome(ctx context.Context, id string, mayPrompt bool) error {
	if !idPattern.MatchString(id) {
		return fmt.Errorf("%.40q is not the id of a network; use the button on the setup screen", id)
	}
	script := allowScript
	if f.IsElevated {
		state := f.Read(ctx)
		if state.Error != "" {
			return fmt.Errorf("cannot list the networks: %s; choose Private in Windows' network settings", state.Error)
		}
		i := slices.IndexFunc(state.Networks, func(n Network) bool { return n.ID() == id })
		if i < 0 {
			return errOtherNetwork
		}
		if home := state.Networks[i]; home.Profile == Public {
			script += fmt.Sprintf(privateScript, home.Interface)
		}
	}
	const fix = "choose Private in Settings, Network & internet, Properties"
	return f.change(ctx, "allow --home-network "+id, script, fix, mayPrompt)
}
