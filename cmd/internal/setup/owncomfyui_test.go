// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"errors"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/cmd/internal/setup/recipe"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

func newListedPack(name, version string) *pb.ClientPack {
	return &pb.ClientPack{Name: name, Source: name, Revision: version, Digest: strings.Repeat("d", 64)}
}

// report changes the first PC's ComfyUI, and returns its recipe's id.
func (p *fakePC) report(version string, packs ...*pb.ClientPack) string {
	report, err := recipe.ReadReport(&pb.ClientComfyUI{Version: version, Packs: packs})
	requireEqual(p.t, "error", err, nil)
	p.set(func(s *fakeState) { s.comfyUIs.sender = report })
	return report.ID()
}

func TestOneClickInstallsComfyUI(t *testing.T) {
	simulate(t, fakeState{inviters: onlyDen, torchPlan: []string{"3 GB"}, failure: errors.New("the disk is full")}, func(t *testing.T, pc *fakePC) {
		pc.report("0.50.0", newListedPack("gguf", "1.0.0"))
		u := pc.open(nil)
		u.click("Share this GPU", screen.Confirming, "")
		u.click("The digits match", screen.Consent, "ComfyUI 0.50.0 from https://github.com/Comfy-Org/ComfyUI")
		u.click("Install ComfyUI", screen.Failed, "disk is full")
		pc.set(func(s *fakeState) { s.failure = nil })
		u.click("Try again", screen.Ready, "Jobs use distorch's own ComfyUI 0.50.0")
		requireEqual(t, "jobs", pc.get().allowsJobs, true)
		requireEqual(t, "the recipe, which has no pack", pc.get().recipeID, recipe.Recipe{Version: "0.50.0"}.ID())

		updated := pc.report("0.51.0")
		u.see(screen.Ready, "ComfyUI differs from that of den")
		u.click("Update ComfyUI", screen.Consent, "ComfyUI 0.51.0")
		u.click("Install ComfyUI", screen.Ready, "own ComfyUI 0.51.0")
		requireEqual(t, "the recipe", pc.get().recipeID, updated)
		u.click("Delete distorch's ComfyUI", screen.Ready, "This PC has no ComfyUI")
		requireEqual(t, "the recipe", pc.get().recipeID, "")
	})
}

func TestLateReportAddsComfyUIToTheFirstConsent(t *testing.T) {
	simulate(t, fakeState{inviters: onlyDen, torchPlan: []string{"3 GB"}}, func(t *testing.T, pc *fakePC) {
		u := pc.open(nil)
		u.click("Share this GPU", screen.Confirming, "")
		u.click("The digits match", screen.Consent, "Install PyTorch")
		pc.report("0.50.0")
		u.see(screen.Consent, "ComfyUI 0.50.0")
		u.click("Install ComfyUI", screen.Ready, "own ComfyUI 0.50.0")
	})
}

func TestOnlyANewEnvironmentIsClaimed(t *testing.T) {
	home := t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv("USERPROFILE", home)
	for _, isNew := range []bool{true, false} {
		s := newLocalSystem(t)
		// Without a plan, both fail before their first download.
		s.installTorch(t.Context(), nil)
		s.installComfyUI(t.Context(), recipe.Recipe{Version: "0.50.0"}, nil)
		requireEqual(t, "the claim", exists(s.folder(), torchClaim), isNew)
		requireEqual(t, "error", os.MkdirAll(filepath.Join(pytorch.Inspect().Dir, ".distorch"), 0o755), nil)
	}
}

func TestConsentToPacks(t *testing.T) {
	owners := &ComfyUI{Python: os.Args[0], GuestCommand: []string{"python", "program.py"}}
	simulate(t, fakeState{inviters: onlyDen, clusterID: "first"}, func(t *testing.T, pc *fakePC) {
		gguf, private := newListedPack("gguf", "1.0.0"), &pb.ClientPack{Name: "private"}
		pc.set(func(s *fakeState) { s.comfyUIs.owners.Setup.Packs = map[string]string{"GGUF": "folder"} })
		pc.report("0.50.0", gguf)
		u := pc.open(owners)
		u.click("Share this GPU", screen.Confirming, "")
		u.click("The digits match", screen.Ready, "")
		u.requireRefusal(flow.ReviewPacks, "")
		u.requireRefusal(flow.ReviewComfyUI, "")

		pc.report("0.50.0", gguf, private)
		u.see(screen.Ready, "until you add them")
		u.click("Add node packs", screen.Consent, "private has no known origin")
		u.click("Back", screen.Ready, "")

		shown := pc.report("0.50.0", gguf, private, newListedPack("kjnodes", "2.0.0"))
		u.click("Add node packs", screen.Consent, "kjnodes from Comfy's Registry, version 2.0.0, digest ddd")
		u.click("Not now", screen.Ready, "until you add them")
		requireEqual(t, "jobs after declining", pc.get().allowsJobs || pc.get().comfyUIs.own.Version != "", false)

		u.click("Add node packs", screen.Consent, "A node pack can run any code")
		updated := pc.report("0.50.0", gguf, newListedPack("kjnodes", "2.1.0"))
		u.see(screen.Consent, "version 2.0.0")
		u.requireRefusal(flow.InstallComfyUI+":"+updated, "")
		u.click("Install and allow these packs", screen.Ready, "differ from those of den")
		requireEqual(t, "the recipe", pc.get().recipeID, shown)
		requireEqual(t, "all nodes", pc.get().allowsAllNodes, false)

		u.click("Update ComfyUI and node packs", screen.Consent, "version 2.1.0")
		pc.set(func(s *fakeState) { s.failure = errors.New("no network") })
		u.click("Install and allow these packs", screen.Failed, "No network")
		requireEqual(t, "the recipe after a failure", pc.set(func(s *fakeState) { s.failure = nil }).recipeID, shown)
		u.click("Try again", screen.Ready, "which can run any code")
		requireEqual(t, "the recipe", pc.get().recipeID, updated)
		u.requireRefusal(flow.ReviewPacks, "")

		u.Close()
		pc.set(func(s *fakeState) { s.clusterID = "second" })
		pc.open(owners).see(screen.Ready, "until you add them")
		requireEqual(t, "the recipe in another cluster", pc.get().recipeID, "")
	})
}

func TestAgentGetsOnlyTheConsentedRecipe(t *testing.T) {
	home := t.TempDir()
	t.Setenv("HOME", home)
	t.Setenv("USERPROFILE", home)
	installed, err := recipe.Parse("0.50.0", []string{"a@1.0.0#" + strings.Repeat("d", 64), "https://example.com/me/b@" + strings.Repeat("c", 40)})
	folder := filepath.Join(pytorch.Inspect().Dir, ".distorch")
	requireEqual(t, "error", errors.Join(err, os.MkdirAll(folder+"/comfyui/0/ComfyUI/main.py", 0o755),
		writeJSON(folder, "installed.txt", ""), writeJSON(folder, "comfyui.json", installed)), nil)
	owners := &ComfyUI{Dir: t.TempDir(), GuestCommand: []string{"python"}}
	for consent, want := range map[string][]string{installed.ID(): append(installed.ListPacks(), "0.50.0"), "another": {"python", ""}} {
		t.Run(consent, func(t *testing.T) {
			s, stored := newLocalSystem(t), storedState{Role: flow.Second, JobConsent: flow.Allowed, ComfyUI: owners, RecipeID: consent}
			for _, variable := range s.buildCommand(t.Context(), s.specifyChild(t.Context(), stored)).Env {
				if name, value, _ := strings.Cut(variable, "="); strings.Contains(name, "DIRECT_JOBS") {
					t.Setenv(name, value)
				}
			}
			cfg, err := config.Load(nil, "")
			requireEqual(t, "error", errors.Join(err, cfg.Validate()), nil)
			if got := cfg.Agent.DirectJobs; !slices.Equal(slices.Concat(got.Command, got.Packs, []string{got.ComfyUI}), want) {
				t.Errorf("the agent has %+v", got)
			}
		})
	}
}

func TestScreenExplainsWhyComfyUICannotBeInstalled(t *testing.T) {
	simulate(t, fakeState{inviters: onlyDen, torchPlan: []string{"3 GB"}, gpus: []string{"RTX 3060"}}, func(t *testing.T, pc *fakePC) {
		report := func(reported *pb.ClientComfyUI) {
			pc.set(func(s *fakeState) { s.comfyUIs.sender, s.surveyError = recipe.ReadReport(reported) })
		}
		report(nil)
		u := pc.open(nil)
		u.click("Share this GPU", screen.Confirming, "")
		u.click("The digits match", screen.Consent, "start ComfyUI there, with the same version of distorch")
		report(&pb.ClientComfyUI{Version: "0.33.0"})
		u.click("Install PyTorch", screen.Ready, "version 0.33.0 of ComfyUI cannot run jobs; use 0.48 or newer")
		report(&pb.ClientComfyUI{Version: "0.50.0"})
		requireEqual(t, "problems", len(u.see(screen.Ready, "so it takes no queued prompts").Screen.Problems), 0)
	})
}

func TestFirstPCNamesTheNextClick(t *testing.T) {
	for want, jobs := range map[string]*pb.DirectJobs{
		` attic takes no queued prompts until you click "Install ComfyUI" there.`:    nil,
		` attic takes no queued prompts until you click "Allow ComfyUI jobs" there.`: {HasCommand: true, Clients: []string{"other"}},
		"": {HasCommand: true, Clients: []string{clientName}},
	} {
		list := &pb.ListNodesResponse{Nodes: []*pb.NodeStatus{{Record: &pb.NodeRecord{Name: "den"}}, {Record: &pb.NodeRecord{Name: "attic", DirectJobs: jobs}}}}
		s := flow.Describe(flow.Facts{Role: flow.First, Child: flow.Child{Cluster: summariseCluster(list, "den", 0)}})
		requireEqual(t, "the text", s.Text, "Press Run as usual."+want)
	}
}

func TestNewPairingEndsTheConsentToPacks(t *testing.T) {
	simulate(t, fakeState{inviters: onlyDen}, func(t *testing.T, pc *fakePC) {
		pc.report("0.50.0", newListedPack("gguf", "1.0.0"))
		u := pc.open(nil)
		u.click("Share this GPU", screen.Confirming, "")
		u.click("The digits match", screen.Ready, "until you add them")
		u.click("Add node packs", screen.Consent, "")
		u.click("Install and allow these packs", screen.Ready, "own ComfyUI")
		pc.set(func(s *fakeState) { s.membership, s.isUnregistered = "", true }) // as after `distorch leave`
		u.see(screen.Waiting, "")
		u.click("Pair again", screen.Confirming, "")
		pc.set(func(s *fakeState) { s.isUnregistered = false })
		u.click("The digits match", screen.Ready, "until you add them")
	})
}
