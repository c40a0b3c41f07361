// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
)

func TestConsentToDirectJobs(t *testing.T) {
	current := &ComfyUI{Python: os.Args[0], GuestCommand: []string{"python", "program.py"}}
	simulate(t, fakeState{inviters: onlyDen}, func(t *testing.T, pc *fakePC) {
		expect := func(u user, isAsked, allowsJobs bool) {
			t.Helper()
			s := u.see(screen.Ready, "Sharing with den").Screen
			requireEqual(t, "the question", flow.Offers(s, flow.AllowJobs) && flow.Offers(s, flow.DeclineJobs), isAsked)
			requireEqual(t, "the agent's consent", pc.get().allowsJobs, allowsJobs)
		}
		u := pc.open(pack) // It has no command, as in an earlier release.
		u.click("Share this GPU", screen.Confirming, "")
		u.click("The digits match", screen.Ready, "")
		u.requireRefusal(flow.AllowJobs, "")
		u.Close()

		u = pc.open(current)
		expect(u, true, false)
		u.click("Not now", screen.Ready, "no access to this PC's images")
		u.see(screen.Ready, "takes no queued prompts until you click")
		u.Close()
		u = pc.open(current)
		expect(u, false, false)
		u.click("Allow ComfyUI jobs", screen.Ready, "")
		u.Close()

		u = pc.open(nil) // as at login
		expect(u, false, true)
		u.click("Allow ComfyUI jobs", screen.Ready, "")
		expect(u, false, false)
		u.click("Allow ComfyUI jobs", screen.Ready, "")

		pc.set(func(s *fakeState) { s.crash = &childExit{reason: exitRemoved} })
		u.Close()
		u = pc.open(current)
		u.see(screen.Failed, "no longer paired")
		pc.set(func(s *fakeState) { s.crash = nil })
		u.click("Pair again", screen.Confirming, "")
		u.click("The digits match", screen.Ready, "")
		expect(u, true, false)
		pc.set(func(s *fakeState) { s.hasJobSetting = true })
		expect(u, false, false)
	})
}

func TestConsentToAllNodes(t *testing.T) {
	const label = "Allow all installed nodes"
	current := &ComfyUI{Python: os.Args[0], GuestCommand: []string{"python", "program.py"}}
	simulate(t, fakeState{inviters: onlyDen}, func(t *testing.T, pc *fakePC) {
		u := pc.open(current)
		click := func(label, text string, allowsAllNodes bool) {
			t.Helper()
			u.click(label, screen.Ready, text)
			u.see(screen.Ready, "Sharing with den")
			requireEqual(t, "the agent's consent", pc.get().allowsAllNodes, allowsAllNodes)
		}
		u.click("Share this GPU", screen.Confirming, "")
		click("The digits match", "", false)
		u.requireRefusal(flow.AllowAllNodes, "")
		click("Allow ComfyUI jobs", "may be able to run any code here, and read your files", false)
		click(label, "", true)
		click(label, "", false)
		click(label, "", true)
		click("Allow ComfyUI jobs", "", false)
		click("Allow ComfyUI jobs", "", false)
		click(label, "", true)

		pc.set(func(s *fakeState) { s.crash = &childExit{reason: exitRemoved} })
		u.Close()
		u = pc.open(current)
		u.see(screen.Failed, "no longer paired")
		pc.set(func(s *fakeState) { s.crash = nil })
		u.click("Pair again", screen.Confirming, "")
		click("The digits match", "", false)
		click("Allow ComfyUI jobs", "", false)
		pc.set(func(s *fakeState) { s.hasAllNodesSetting = true })
		u.requireRefusal(flow.AllowAllNodes, "")
		u.see(screen.Ready, "Sharing with den")
		u.click("Allow ComfyUI jobs", screen.Ready, "agent.direct_jobs.all_nodes adds your node packs")
	})
}

func TestConsentEndsInAnotherCluster(t *testing.T) {
	current := &ComfyUI{Python: os.Args[0], GuestCommand: []string{"python", "program.py"}}
	simulate(t, fakeState{inviters: onlyDen, clusterID: "first"}, func(t *testing.T, pc *fakePC) {
		u := pc.open(current)
		u.click("Share this GPU", screen.Confirming, "")
		u.click("The digits match", screen.Ready, "")
		u.click("Allow ComfyUI jobs", screen.Ready, "")
		u.click("Allow all installed nodes", screen.Ready, "")
		for _, cluster := range []string{"first", "second"} {
			u.Close()
			pc.set(func(s *fakeState) { s.clusterID = cluster })
			u = pc.open(current)
			u.see(screen.Ready, "Sharing with den")
			requireEqual(t, "jobs in "+cluster, pc.get().allowsJobs, cluster == "first")
			requireEqual(t, "all nodes in "+cluster, pc.get().allowsAllNodes, cluster == "first")
		}
	})
}

func TestConsentWithoutAClusterIsMigrated(t *testing.T) {
	current := &ComfyUI{Python: os.Args[0], GuestCommand: []string{"python", "program.py"}}
	simulate(t, fakeState{inviters: onlyDen, clusterID: "first"}, func(t *testing.T, pc *fakePC) {
		u := pc.open(current)
		u.click("Share this GPU", screen.Confirming, "")
		u.click("The digits match", screen.Ready, "")
		u.Close()
		var stored storedState
		requireEqual(t, "error", readJSON(pc.folder, stateFile, &stored), nil)
		stored.JobConsent = flow.Allowed
		requireEqual(t, "error", writeJSON(pc.folder, stateFile, stored), nil)
		pc.open(current).see(screen.Ready, "Sharing with den")
		requireEqual(t, "error", readJSON(pc.folder, stateFile, &stored), nil)
		requireEqual(t, "the stored cluster", stored.ConsentCluster, "first")
		requireEqual(t, "jobs", pc.get().allowsJobs, true)
	})
}

func TestAgentGetsTheSettingsOfDirectJobs(t *testing.T) {
	comfyUI := &ComfyUI{Dir: t.TempDir(), GuestCommand: []string{`C:\Doe, Jane\python.exe`, "--guest"}}
	for name, c := range map[string]struct {
		stored           storedState
		command, clients []string
	}{
		"allowed": {storedState{Role: flow.Second, JobConsent: flow.Allowed}, comfyUI.GuestCommand, []string{clientName}},
		"all nodes": {
			storedState{Role: flow.Second, JobConsent: flow.Allowed, AllowsAllNodes: true},
			comfyUI.GuestCommand,
			[]string{clientName},
		},
		"unanswered": {storedState{Role: flow.Second}, comfyUI.GuestCommand, nil},
		"declined":   {storedState{Role: flow.Second, JobConsent: flow.Declined}, comfyUI.GuestCommand, nil},
	} {
		t.Run(name, func(t *testing.T) {
			s := newLocalSystem(t)
			c.stored.ComfyUI = comfyUI
			for _, variable := range s.buildCommand(t.Context(), s.specifyChild(t.Context(), c.stored)).Env {
				if name, value, _ := strings.Cut(variable, "="); strings.Contains(name, "DIRECT_JOBS") {
					t.Setenv(name, value)
				}
			}
			cfg, err := config.Load(nil, "")
			requireEqual(t, "error", err, nil)
			if got := cfg.Agent.DirectJobs; !slices.Equal(got.Command, c.command) || !slices.Equal(got.Clients, c.clients) {
				t.Errorf("the agent has %+v", got)
			}
			requireEqual(t, "all nodes", cfg.Agent.DirectJobs.AllNodes, c.stored.AllowsAllNodes)
		})
	}
}
