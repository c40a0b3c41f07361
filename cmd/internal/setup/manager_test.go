// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"testing"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/firewall"
)

var (
	pack    = &ComfyUI{Python: "python"}
	onlyDen = []flow.Inviter{{Name: "den", Address: "192.168.1.10:7801"}}
)

func TestFirstPC(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.see(screen.New, "")
		u.requireRefusal(flow.ConfirmRemove, "")
		requireEqual(t, "starts before a click", pc.get().starts, 0)
		u.click("Add a PC", screen.Inviting, "type 192.168.1.10 there")
		pc.attempts <- "a"
		u.see(screen.Confirming, "123 456")
		u.click("They differ", screen.Inviting, "Attempts left: 2")
		pc.attempts <- "b"
		u.see(screen.Consent, "other digits")
		u.requireRefusal("match:b", "")
		u.click("Show the new digits", screen.Confirming, "attic")
		u.requireRefusal("match:a", "")
		u.click("The digits match", screen.Waiting, "Paired with attic")
		pc.set(func(s *fakeState) { s.others = []flow.Node{{Name: "attic", GPUs: []string{"RTX 3060"}}} })
		u.see(screen.Ready, "attic: RTX 3060")
		u.requireRefusal(flow.ShareGPU, "")
		u.Close()
		requireEqual(t, "children after Close", pc.get().children, 0)

		u = pc.open(pack)
		requireEqual(t, "connection at once", u.Handle(Request{}).Connection, "secret-line")
		requireEqual(t, "pairings", u.see(screen.Ready, "attic").Pairings, 1)
		pc.set(func(s *fakeState) { s.address = "10.0.0.2" })
		u.see(screen.Ready, "")
		requireEqual(t, "starts after a change of network", pc.get().starts, 3)
	})
}

func TestOnlyAnUnusedInvitationIsRenewed(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Add a PC", screen.Inviting, "")
		pc.attempts <- ""
		pc.attempts <- "a"
		u.see(screen.Confirming, "")
		u.click("They differ", screen.Inviting, "")
		pc.attempts <- ""
		u.see(screen.Failed, "Pairing has not finished")
		requireEqual(t, "invitations", pc.get().invitations, 2)
		u.click("Try again", screen.Inviting, "")
	})
}

func TestSecondPCMakesOneAttemptPerClick(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Share this GPU", screen.Searching, "")
		u.requireRefusal(flow.JoinTyped, "--config /x")
		u.requireRefusal("join:10.9.9.9:7801", "")
		pc.set(func(s *fakeState) { s.inviters = onlyDen })
		u.see(screen.Confirming, "123 456")
		requireEqual(t, "role", u.click("They differ", screen.Searching, "").Role, "")
		advance(time.Minute)
		requireEqual(t, "attempts", pc.get().joins, 1)
		u.click("Share this GPU with den", screen.Confirming, "")
		requireEqual(t, "connection", u.click("The digits match", screen.Ready, "only its CPU").Connection, "")
		u.click("Pause", screen.Paused, "")
		u.click("Resume", screen.Ready, "Sharing with den")
	})
}

func TestSeveralInvitersNeedAChoice(t *testing.T) {
	simulate(t, fakeState{inviters: []flow.Inviter{onlyDen[0], {Name: "den", Address: "192.168.1.11:7801"}}}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Share this GPU", screen.Searching, "with den (192.168.1.11:7801)")
		pc.set(func(s *fakeState) { s.inviters = onlyDen })
		u.see(screen.Searching, "")
		u.Handle(Request{flow.JoinTyped, "192.168.1.11"})
		u.see(screen.Confirming, "")
	})
}

func TestWrongRole(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Share this GPU", screen.Searching, "")
		u.click("Add a PC instead", screen.Inviting, "")
		pc.set(func(s *fakeState) { s.inviters = onlyDen })
		u.see(screen.Inviting, "den is also waiting")
		requireEqual(t, "connection", u.click("Share this GPU instead", screen.Confirming, "").Connection, "")
		requireEqual(t, "role", u.click("The digits match", screen.Ready, "").Role, flow.Second)
	})
}

func TestExistingClusterIsLeftOnlyWithConsent(t *testing.T) {
	simulate(t, fakeState{membership: flow.First}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Share this GPU", screen.Consent, "ends the cluster")
		requireEqual(t, "role", u.click("Keep using it", screen.Ready, "").Role, flow.First)
		u.click("Share this GPU instead", screen.Consent, "ends the cluster")
	})
	simulate(t, fakeState{membership: flow.Second}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Add a PC", screen.Consent, "already belongs")
		u.click("Cancel", screen.New, "")
		requireEqual(t, "membership", pc.get().membership, flow.Second)
		u.click("Add a PC", screen.Consent, "")
		u.click("Leave it and continue", screen.Inviting, "")
	})
}

func TestCrashingChild(t *testing.T) {
	simulate(t, fakeState{crash: new(newExit(exitCrashed, "out of luck", ""))}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Add a PC", screen.Failed, "out of luck")
		advance(2 * time.Minute)
		requireEqual(t, "starts at 0, 1, 3, 7, 15, 31, 63 and 123 s", pc.get().starts, 8)
		pc.set(func(s *fakeState) { s.crash = nil })
		u.click("Try again", screen.Inviting, "")
	})
}

func TestErrorEndsWhenTheOwnCoordinatorAnswers(t *testing.T) {
	for role, hasFailed := range map[flow.Role]bool{flow.First: false, flow.Second: true} {
		facts := flow.Facts{Role: role, Child: flow.Child{Crashes: flow.MaxCrashes}}
		recordCluster(&facts, role, flow.Cluster{IsReachable: true}, false)
		requireEqual(t, string(role)+" has failed", flow.Describe(facts).State == screen.Failed, hasFailed)
	}
}

func TestDamagedStateAndExternalDaemon(t *testing.T) {
	simulate(t, fakeState{membership: flow.Second, external: "as a service"}, func(t *testing.T, pc *fakePC) {
		os.WriteFile(filepath.Join(pc.folder, stateFile), []byte("{"), 0o600)
		u := pc.open(pack)
		u.see(screen.External, "as a service")
		u.requireRefusal(flow.Remove, "")
		requireEqual(t, "starts", pc.set(func(s *fakeState) { s.external = "" }).starts, 0)
		u.see(screen.Ready, "")
	})
}

func TestRelayTakeoverAndRemoval(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		page := pc.open(nil)
		page.requireRefusal(flow.AddPC, "")
		second := pc.open(pack)
		requireEqual(t, "relayed connection", second.click("Add a PC", screen.Inviting, "").Connection, "secret-line")
		page.click("Cancel", screen.Ready, "No other PC")
		var endpoint relayEndpoint
		readJSON(pc.folder, relayFile, &endpoint)
		if reply, err := (relayEndpoint{endpoint.Address, "wrong"}).call(pc.ctx, Request{}, nil); err == nil {
			t.Fatalf("a wrong secret gets %+v", reply)
		}
		page.Close()
		advance(5 * time.Second)
		requireEqual(t, "children after the takeover", pc.get().children, 1)

		third := pc.open(pack)
		second.click("Remove from this PC", screen.Removing, "cached weights")
		second.click("Cancel", screen.Ready, "")
		requireEqual(t, "starts", pc.set(func(s *fakeState) { s.failure = errors.New("a file is in use") }).starts, 2)
		second.click("Remove from this PC", screen.Removing, "")
		second.click("Remove", screen.Failed, "file is in use")
		pc.set(func(s *fakeState) { s.failure = nil })
		second.click("Try again", screen.Removing, "")
		requireEqual(t, "connection", second.click("Remove", screen.Removed, "").Connection, "")
		second.Close()
		third.see(screen.Removed, "")
		requireEqual(t, "the folder exists", exists(pc.folder), false)
	})
}

func TestRemovalThroughARunningManager(t *testing.T) {
	simulate(t, fakeState{failure: errors.New("a file is in use")}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Add a PC", screen.Inviting, "")
		_, err := removeThroughManager(pc.ctx, pc.folder)
		requireEqual(t, "error", fmt.Sprint(err), "A file is in use.")
		pc.set(func(s *fakeState) { s.failure = nil })
		_, err = removeThroughManager(pc.ctx, pc.folder)
		requireEqual(t, "error of the second attempt", err, nil)
		u.see(screen.Removed, "")
		requireEqual(t, "the folder exists", exists(pc.folder), false)
	})
}

func TestAnotherPCIsRemovedAfterConfirmation(t *testing.T) {
	others := []flow.Node{{Name: "attic"}, {Name: "shed", IsAbsent: true}}
	simulate(t, fakeState{others: others, failure: errors.New("no quorum")}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Add a PC", screen.Inviting, "")
		u.click("Cancel", screen.Ready, "shed")
		u.requireRefusal(flow.ConfirmRemovePC+":shed", "")
		u.click("Remove shed", screen.Consent, "loses its access")
		u.requireRefusal(flow.ConfirmRemovePC+":attic", "")
		u.click("Remove shed", screen.Failed, "No quorum")
		pc.set(func(s *fakeState) { s.failure = nil })
		u.click("Try again", screen.Ready, "attic")
		u.requireRefusal(flow.RemovePC+":shed", "")
		u.requireRefusal(flow.ShareGPU, "")
		u.click("Remove attic", screen.Consent, "")
		u.click("Remove attic", screen.Ready, "No other PC yet")
		u.click("Share this GPU instead", screen.Consent, "already belongs")
	})
}

func TestRemovedPCPairsAgain(t *testing.T) {
	simulate(t, fakeState{membership: flow.Second, inviters: onlyDen, crash: &childExit{reason: exitRemoved}}, func(t *testing.T, pc *fakePC) {
		requireEqual(t, "error", writeJSON(pc.folder, stateFile, storedState{Role: flow.Second}), nil)
		u := pc.open(pack)
		u.see(screen.Failed, "no longer paired")
		pc.set(func(s *fakeState) { s.crash = nil })
		u.click("Pair again", screen.Confirming, "")
		u.click("The digits match", screen.Ready, "Sharing with")
	})
}

func TestMovedComfyUIIsStored(t *testing.T) {
	simulate(t, fakeState{}, func(t *testing.T, pc *fakePC) {
		u := pc.open(pack)
		u.click("Add a PC", screen.Inviting, "")
		u.Close()
		pc.open(&ComfyUI{Python: "moved"}).see(screen.Ready, "")
		var stored storedState
		requireEqual(t, "error", readJSON(pc.folder, stateFile, &stored), nil)
		requireEqual(t, "Python", stored.ComfyUI.Python, "moved")
	})
}

func TestPCWithoutComfyUI(t *testing.T) {
	blocked, _ := describeFirewall(&firewall.State{Networks: []firewall.Network{{Name: "Home", Profile: firewall.Private, IsEnabled: true}}}, "")
	simulate(t, fakeState{inviters: onlyDen, torchPlan: []string{"3 GB"}, firewall: blocked, failure: errors.New("the disk is full")}, func(t *testing.T, pc *fakePC) {
		u := pc.open(nil)
		u.click("Share this GPU", screen.Confirming, "")
		u.click("The digits match", screen.Consent, "3 GB")
		u.click("Install PyTorch", screen.Failed, "disk is full")
		requireEqual(t, "starts", pc.set(func(s *fakeState) { s.failure = nil }).starts, 0)
		u.click("Try again", screen.Ready, `click "Allow in Windows Firewall"`)
		u.click("Start at login", screen.Ready, "")
		requireEqual(t, "login entry", pc.set(func(s *fakeState) { s.failure = errors.New("it was cancelled") }).hasLogin, true)
		u.Handle(Request{Action: flow.AllowFirewall})
		advance(time.Hour)
		requireEqual(t, "error", u.Handle(Request{}).Screen.Problems[2].Fix, "It was cancelled.")
		pc.set(func(s *fakeState) { s.failure = nil })
		u.click(flow.AllowFirewallLabel, screen.Ready, "")
		u.requireRefusal(flow.AllowFirewall, "")
	})
}
