// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

const useGPUsLabel = "Use this PC's GPUs"

var twoGPUs = []string{"RTX 3090", "RTX 3060"}

func (p *fakePC) requireLoopback(want bool) {
	p.t.Helper()
	requireEqual(p.t, "children", p.get().children, 1)
	requireEqual(p.t, "listens only on loopback", p.get().isOnLoopback, want)
}

func TestSinglePCNeedsOneClickAndNoFirewall(t *testing.T) {
	blocked := []screen.Problem{{What: "The firewall blocks distorch."}}
	simulate(t, fakeState{gpus: twoGPUs, firewall: blocked}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		reply := u.click(useGPUsLabel, screen.Ready, "Only this PC can connect")
		requireEqual(t, "connection", reply.Connection, "secret-line")
		requireEqual(t, "pairings", reply.Pairings, 1)
		requireEqual(t, "marked for the node pack", reply.Screen.IsSinglePC, true)
		pc.requireLoopback(true)
		u.requireRefusal(flow.UseGPUs, "")
		u.requireRefusal(flow.AllowFirewall, "")
		u.Close()

		u = pc.open(pack)
		requireEqual(t, "pairings after a restart", u.see(screen.Ready, "Your GPUs are ready").Pairings, 1)
		pc.requireLoopback(true)
		requireEqual(t, "checks of the firewall", pc.get().firewallChecks, 0)
		pc.set(func(s *fakeState) { s.gpus = twoGPUs[:1] })
		u.see(screen.Waiting, "No other GPU can help")
		pc.set(func(s *fakeState) { s.networkSetting = "the setting address" })
		u.see(screen.Waiting, "The cause is the setting address")
		u.click("Remove from this PC", screen.Removing, "")
		u.click("Remove", screen.Removed, "")
		requireEqual(t, "children after the removal", pc.get().children, 0)
	})
}

func TestSinglePCOpensTheNetworkOnlyForAnotherPC(t *testing.T) {
	simulate(t, fakeState{gpus: twoGPUs}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click(useGPUsLabel, screen.Ready, "")
		u.click("Add a PC", screen.Inviting, "")
		pc.requireLoopback(false)
		requireEqual(t, "checks the firewall", pc.get().firewallChecks > 0, true)
		u.click("Cancel", screen.Ready, "Your GPUs are ready")
		pc.requireLoopback(true)

		u.click("Add a PC", screen.Inviting, "")
		pc.attempts <- expiredAttempt
		u.see(screen.Failed, "has expired")
		pc.requireLoopback(true)

		u.click("Try again", screen.Inviting, "")
		u.Close()
		u = pc.open(pack)
		u.see(screen.Ready, "Your GPUs are ready")
		pc.requireLoopback(true)

		u.click("Add a PC", screen.Inviting, "")
		pc.attempts <- "a"
		u.see(screen.Confirming, "")
		starts := pc.get().starts
		u.click("The digits match", screen.Waiting, "Paired with attic")
		requireEqual(t, "restarts after the pairing", pc.get().starts-starts, 0)
		pc.set(func(s *fakeState) { s.others = []flow.Node{{Name: "attic"}} })
		u.Close()
		u = pc.open(pack)
		u.see(screen.Ready, "Your PCs are ready")
		pc.requireLoopback(false)
		u.requireRefusal(flow.UseGPUs, "")

		u.click("Remove attic", screen.Consent, "")
		u.click("Remove attic", screen.Ready, "No other PC yet")
		u.click(useGPUsLabel, screen.Ready, "Your GPUs are ready")
		pc.requireLoopback(true)
	})
}

func TestSinglePCCanShareItsGPUsInstead(t *testing.T) {
	simulate(t, fakeState{gpus: twoGPUs, inviters: onlyDen}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click(useGPUsLabel, screen.Ready, "")
		u.click("Share this GPU instead", screen.Confirming, "")
		u.click("The digits match", screen.Ready, "Sharing with den")
		pc.requireLoopback(false)
	})
}

func TestStoredStateDecidesTheNetwork(t *testing.T) {
	for name, tc := range map[string]struct {
		state                     string
		wasLoopback, wantLoopback bool
	}{
		"a release's state":            {`{"role": "first", "pairings": 1, "has_peers": true}`, true, false},
		"damaged, of a single PC":      {`{`, true, true},
		"damaged, of a PC with others": {`{`, false, false},
	} {
		t.Run(name, func(t *testing.T) {
			initial := fakeState{membership: flow.First, gpus: twoGPUs, isOnLoopback: tc.wasLoopback}
			simulate(t, initial, func(t *testing.T, pc *fakePC) {
				os.WriteFile(filepath.Join(pc.folder, stateFile), []byte(tc.state), 0o600)
				pc.open(pack).see(screen.Ready, "")
				pc.requireLoopback(tc.wantLoopback)
			})
		})
	}
}

func TestOwnGPUsReplaceANetworkClusterOnlyWithConsent(t *testing.T) {
	for _, role := range []flow.Role{flow.First, flow.Second} {
		simulate(t, fakeState{membership: role, gpus: twoGPUs}, func(t *testing.T, pc *fakePC) {
			u := pc.open(pack)
			u.click(useGPUsLabel, screen.Consent, "already belongs")
			requireEqual(t, "starts", pc.get().starts, 0)
			u.click("Leave it and continue", screen.Ready, "Your GPUs are ready")
			pc.requireLoopback(true)
		})
	}
	simulate(t, fakeState{membership: flow.First, gpus: twoGPUs, isOnLoopback: true}, func(t *testing.T, pc *fakePC) {
		pc.open(nil).requireRefusal(flow.UseGPUs, "")
		pc.open(pack).click(useGPUsLabel, screen.Ready, "Your GPUs are ready")
		pc.requireLoopback(true)
	})
}

func TestSettingsThatOpenASinglePCAreNamed(t *testing.T) {
	for _, tc := range []struct{ variable, value, want string }{
		{"ADDRESS", "localhost", ""},
		{"COORDINATOR_LISTEN", "127.0.0.1:9001", ""},
		{"ADDRESS", "192.168.1.10", "the setting address"},
		{"COORDINATOR_LISTEN", "0.0.0.0:9001", "the setting coordinator.listen"},
		{"AGENT_LISTEN", ":9000", "the setting agent.listen"},
		{"PAGE_LISTEN", ":7805", "the setting page.listen"},
	} {
		t.Run(tc.variable, func(t *testing.T) {
			t.Setenv("DISTORCH_"+tc.variable, tc.value)
			requireEqual(t, "setting", newLocalSystem(t).findNetworkSetting(), tc.want)
		})
	}
}

func TestSinglePCReplacesTheRememberedAddress(t *testing.T) {
	s := newLocalSystem(t)
	spec := s.specifyChild(t.Context(), storedState{Role: flow.First, IsSinglePC: true})
	arguments := fmt.Sprint(s.buildCommand(t.Context(), spec).Args)
	requireEqual(t, arguments, strings.Contains(arguments, "up --address 127.0.0.1 "), true)
}
