// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package firewall reads and sets the rules of Windows Firewall for one program.
//
// The diagnosis, the setup manager and `distorch firewall` import it. It uses PowerShell, because netsh's output depends
// on the system's language. The program's path is passed in the environment, never in a script.
package firewall

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"
)

// State is the part of the firewall's configuration that concerns one program.
type State struct {
	Networks []Network `json:"networks,omitempty"` // that are connected
	Rules    []Rule    `json:"rules,omitempty"`    // enabled and inbound
	Error    string    `json:"error,omitempty"`    // why the state is unknown
}

// Profile is a bit set of Windows' network profiles (NET_FW_PROFILE_TYPE2).
type Profile int

// The profiles.
const (
	Domain Profile = 1 << iota
	Private
	Public
)

// Network is a connected network.
type Network struct {
	Name       string   `json:"name"`
	Interface  uint32   `json:"interface,omitempty"` // Windows' index of the adapter
	Profile    Profile  `json:"profile"`
	Addresses  []string `json:"addresses"`   // of this machine
	IsEnabled  bool     `json:"enabled"`     // the firewall is on for this profile
	BlocksAll  bool     `json:"blocks_all"`  // allow rules are ignored
	AllowsRest bool     `json:"allows_rest"` // connections that match no rule are allowed
}

// Rule is a rule for the program, or a port rule with the name distorch.
type Rule struct {
	Name     string  `json:"name"`
	Profiles Profile `json:"profiles"`
	Blocks   bool    `json:"blocks"`
}

// The scripts contain no double quotes, which PowerShell's command line would remove.
const (
	preamble = `$ErrorActionPreference = 'Stop'
$program = $env:FIREWALL_PROGRAM
function Test-Program($path) { $path -and [Environment]::ExpandEnvironmentVariables($path) -eq $program }
`
	// readScript needs no administrator. It escapes its output, because the console's code page is unknown.
	readScript = preamble + `$policy = New-Object -ComObject HNetCfg.FwPolicy2
$networks = @(Get-NetConnectionProfile -ErrorAction SilentlyContinue | ForEach-Object {
  $bit = @{DomainAuthenticated = 1; Private = 2; Public = 4}[[string]$_.NetworkCategory]
  @{name = $_.Name; interface = $_.InterfaceIndex; profile = $bit; addresses = @(Get-NetIPAddress -InterfaceIndex $_.InterfaceIndex | ForEach-Object { $_.IPAddress })
    enabled = $policy.FirewallEnabled($bit); blocks_all = $policy.BlockAllInboundTraffic($bit); allows_rest = $policy.DefaultInboundAction($bit) -eq 1}
})
$rules = @($policy.Rules | Where-Object {
  $_.Enabled -and $_.Direction -eq 1 -and ((Test-Program $_.ApplicationName) -or ($_.Name -eq 'distorch' -and -not $_.ApplicationName))
} | ForEach-Object { @{name = $_.Name; profiles = $_.Profiles; blocks = $_.Action -eq 0} })
$json = ConvertTo-Json -Compress -Depth 4 @{networks = $networks; rules = $rules}
[regex]::Replace($json, '[^ -~]', { param($m) '\u{0:x4}' -f [int]$m.Value[0] })`

	// allowScript adds the new rule first, so that a failure removes nothing.
	allowScript = preamble + `$old = @(Get-NetFirewallApplicationFilter | Where-Object { Test-Program $_.Program } | Get-NetFirewallRule |
  Where-Object { $_.Direction -eq 'Inbound' -and ($_.Action -eq 'Block' -or $_.Group -eq 'distorch') })
New-NetFirewallRule -DisplayName distorch -Group distorch -Program $program -Direction Inbound -Action Allow -Profile Private -RemoteAddress LocalSubnet | Out-Null
$old | ForEach-Object { $_ | Remove-NetFirewallRule }`

	removeScript = preamble + `Get-NetFirewallApplicationFilter | Where-Object { Test-Program $_.Program } | Get-NetFirewallRule |
  Where-Object { $_.Direction -eq 'Inbound' } | Remove-NetFirewallRule`

	// elevateScript is a format for a subcommand and its flags.
	// It avoids -Wait, which can be denied when another account gives the consent. An unknown exit
	// code counts as a failure.
	elevateScript = preamble + `$child = Start-Process -FilePath $program -ArgumentList 'firewall %s --no-prompt' -Verb RunAs -WindowStyle Hidden -PassThru
$child.WaitForExit()
if ($child.ExitCode -ne 0) { exit 1 }`
)

const readTimeout = 20 * time.Second

// Firewall is Windows Firewall, as far as it concerns one program.
type Firewall struct {
	Program    string
	IsElevated bool // this process has an administrator's rights
	// Run runs a PowerShell script with Program in FIREWALL_PROGRAM, and returns its standard output.
	Run func(ctx context.Context, script string) ([]byte, error)
}

// Read returns the firewall's state. It changes nothing.
func (f Firewall) Read(ctx context.Context) *State {
	ctx, cancel := context.WithTimeout(ctx, readTimeout)
	defer cancel()
	var s State
	out, err := f.Run(ctx, readScript)
	if err == nil {
		err = json.Unmarshal(bytes.TrimPrefix(out, []byte("\ufeff")), &s)
	}
	if err != nil {
		return &State{Error: err.Error()}
	}
	return &s
}

// Allow deletes the program's inbound block rules, and allows it for the local subnet of private
// networks. Without an administrator's rights it shows Windows' prompt, if mayPrompt is true.
func (f Firewall) Allow(ctx context.Context, mayPrompt bool) error {
	return f.change(ctx, "allow", allowScript, "run `distorch firewall allow` in an administrator's terminal", mayPrompt)
}

// Remove deletes the program's inbound rules. It asks for an administrator's rights as Allow does.
func (f Firewall) Remove(ctx context.Context, mayPrompt bool) error {
	return f.change(ctx, "remove", removeScript, "delete distorch's firewall rules in wf.msc, under Inbound Rules", mayPrompt)
}

// change runs a script, or else the elevated subcommand of `distorch firewall` that runs it.
func (f Firewall) change(ctx context.Context, command, script, fix string, mayPrompt bool) error {
	switch {
	case f.IsElevated:
		if _, err := f.Run(ctx, script); err != nil {
			return fmt.Errorf("cannot change the firewall rules of %s: %w; change them in wf.msc, under Inbound Rules", f.Program, err)
		}
	case !mayPrompt:
		return errors.New("only an administrator can change Windows Firewall; " + fix)
	default:
		if _, err := f.Run(ctx, fmt.Sprintf(elevateScript, command)); err != nil {
			return fmt.Errorf("the administrator's step was cancelled or failed: %w; try again, and accept Windows' prompt; otherwise %s", err, fix)
		}
	}
	return nil
}
