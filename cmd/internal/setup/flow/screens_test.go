// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import (
	"bytes"
	"encoding/json"
	"flag"
	"os"
	"strings"
	"testing"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/workfile"
)

var update = flag.Bool("update", false, "write "+screensFile+" again")

// screensFile has every screen by name. The Chromium tests of the local page and of ComfyUI's tab draw them.
const screensFile = "testdata/screens.json"

const exampleGPU = "NVIDIA GeForce RTX 3060"

const exampleDataDir = `C:\Users\me\AppData\Local\distorch`

var (
	longName  = "<img src=x onerror=alert(1)>" + strings.Repeat("W", 100)
	longError = strings.Repeat("CUDA error: <b>an illegal memory access</b> at "+strings.Repeat("f", 52)+" ", 20)
)

// example changes the facts of a running PC.
type example func(*Facts)

func withDialog(d Dialog) example { return func(f *Facts) { f.Dialog = d } }

func withActivity(a workfile.Activity) example {
	return func(f *Facts) { f.Owner.Work.Devices[0].Activity = a }
}

func withWrongDate(f *Facts) {
	f.Child = Child{WrongClock: &WrongClock{Today: "2 January 2026", SetupDay: "2 January 2027"}}
}

func newRunningPC(role Role) Facts {
	f := Facts{Role: role, HasPeers: true, HasComfyUI: true}
	f.Child = Child{IsRunning: true, Cluster: Cluster{IsReachable: true, Self: &Node{GPUs: []string{exampleGPU}}}}
	f.Child.Cluster.Others = []Node{{Name: "attic", GPUs: []string{exampleGPU}}}
	f.Owner.Work.Devices = []workfile.Device{{Name: exampleGPU, Activity: workfile.Idle}}
	f.Owner.Copies = Copies{
		Folder: `C:\Users\me\AppData\Local\distorch\weights`, LimitBytes: 64e9, FreeBytes: 212e9, MinFreeBytes: 10e9,
	}
	if role == Second {
		f.Inviter = "den"
		f.Child.Cluster.Others[0].Name = "den"
		f.Owner.Copies.UsedBytes = 23.8e9
	}
	return f
}

// firstPCExamples are the screens of the PC where the user presses Run.
var firstPCExamples = map[string]example{
	"new":          func(f *Facts) { *f = Facts{HasComfyUI: true} },
	"external":     func(f *Facts) { f.External = "as a service" },
	"preparing":    withDialog(Dialog{Step: Preparing}),
	"handing-over": withDialog(Dialog{Step: HandingOver}),
	"opening":      withDialog(Dialog{Step: Opening}),
	"starting":     func(f *Facts) { f.Child.Cluster = Cluster{} },
	"inviting":     withDialog(Dialog{Step: Inviting, Addresses: []string{"192.168.1.10"}}),
	"inviting-with-problems": func(f *Facts) {
		f.HasPeers = false
		f.Dialog = Dialog{Step: Inviting, Error: "The digits differed.", Inviters: []Inviter{{Name: longName}}}
	},
	"digits":      withDialog(Dialog{Step: Comparing, Peer: "attic", AttemptID: "1", Digits: "042 917"}),
	"new-digits":  withDialog(Dialog{Step: Comparing, Peer: "attic", Error: "The first attempt has ended."}),
	"confirmed":   withDialog(Dialog{Step: Confirmed, Peer: "attic", Digits: "042 917"}),
	"joining":     func(f *Facts) { f.Joining = "attic" },
	"ready":       func(*Facts) {},
	"with-copies": func(f *Facts) { f.Owner.Copies.UsedBytes = 6.9e9 },
	"paused":      func(f *Facts) { f.IsPaused = true },
	"alone":       func(f *Facts) { f.Child.Cluster.Others = nil },
	"single-pc": func(f *Facts) {
		f.IsSinglePC = true
		f.Child.Cluster = Cluster{IsReachable: true, Self: &Node{GPUs: []string{exampleGPU, exampleGPU}}}
	},
	"single-pc-without-helper": func(f *Facts) {
		f.IsSinglePC = true
		f.NetworkSetting = "DISTORCH_ADDRESS"
		f.Child.Cluster.Others = nil
	},
	"other-pc-off": func(f *Facts) { f.Child.Cluster.Others[0].IsAbsent = true },
	"long-names":   func(f *Facts) { f.Child.Cluster.Others[0] = Node{Name: longName, GPUs: []string{longName}} },
	"firewall": func(f *Facts) {
		f.Firewall = []screen.Problem{{Severity: screen.Warning, What: "Windows Firewall blocks distorch.", Fix: "Allow it."}}
	},
	"home-network": func(f *Facts) {
		f.PublicNetwork = &Network{ID: "12-0123456789abcdef", Name: "FRITZ!Box 7590"}
		f.IsAskingAboutNetwork = true
	},
	"unresponsive": func(f *Facts) { f.Child = Child{IsUnresponsive: true} },
	"wrong-date":   withWrongDate,
	"damaged-database": func(f *Facts) {
		f.Child = Child{Damage: &Damage{Folder: exampleDataDir, BackupTime: "2 January 2027, 09:30"}}
	},
	"damaged-database-without-backup": func(f *Facts) { f.Child = Child{Damage: &Damage{Folder: exampleDataDir}} },
	"reinstalled-pc": func(f *Facts) {
		f.Child.Cluster.Others = []Node{{Name: "attic-2", GPUs: []string{exampleGPU}}, {Name: "attic", IsAbsent: true}}
	},
	"replaced-ports": func(f *Facts) {
		f.Child.Cluster.Others[0].IsAbsent = true
		f.Child.ReplacedPorts = []int{17801, 17802}
	},
	"elevating":      func(f *Facts) { f.IsElevating = true },
	"leave-cluster":  withDialog(Dialog{Step: AskingToLeave, Action: ShareGPU, IsCoordinator: true}),
	"remove-pc":      withDialog(Dialog{Step: AskingToRemovePC, Peer: longName}),
	"pairing-failed": withDialog(Dialog{Step: Failed, Action: AddPC, Error: longError}),
}

// secondPCExamples are the screens of a PC that shares its GPU.
var secondPCExamples = map[string]example{
	"new":       func(f *Facts) { *f = Facts{IsPage: true} },
	"searching": withDialog(Dialog{Step: Searching}),
	"choosing": withDialog(Dialog{
		Step: Searching, Error: longError, Inviters: []Inviter{{"den", "192.168.1.10:7801"}, {longName, "192.168.1.11:7801"}},
	}),
	"connecting":    withDialog(Dialog{Step: Connecting, Peer: "den"}),
	"digits":        withDialog(Dialog{Step: Comparing, Peer: "den", AttemptID: "1", Digits: "042 917"}),
	"needs-pytorch": withDialog(Dialog{Step: AskingToInstall, Items: []string{"Python 3.12", "PyTorch 2.9.1 (3.2 GB)"}}),
	"needs-comfyui": withDialog(Dialog{
		Step: AskingToInstall, Items: []string{"ComfyUI 0.50.0", "PyTorch 2.9.1 (3.2 GB)"}, Proposal: Proposal{RecipeID: "1"},
	}),
	"lacks-comfyui": func(f *Facts) { f.OwnComfyUI = OwnComfyUI{IsOutdated: true, LacksPacks: true} },
	"asks-packs": withDialog(Dialog{
		Step: AskingForComfyUI, Items: []string{"The node pack https://example.com/a/b, commit " + strings.Repeat("f", 40)},
		Proposal: Proposal{RecipeID: "1", PackWarning: "A node pack can run any code.", Warnings: []string{longError}},
	}),
	"installing": withDialog(Dialog{
		Step: Installing, Progress: screen.Progress{Done: 1, Total: 4, Text: "Downloading PyTorch: 0.8 GB of 3.2 GB"},
	}),
	"starting":  func(f *Facts) { f.Child.Cluster.Self = nil },
	"waiting":   func(f *Facts) { f.Child.Cluster = Cluster{} },
	"idle":      func(*Facts) {},
	"page":      func(f *Facts) { f.IsPage = true },
	"asks-jobs": func(f *Facts) { f.CanRunJobs = true },
	"holding":   withActivity(workfile.Holding),
	"measuring": withActivity(workfile.Measuring),
	"loading":   withActivity(workfile.Loading),
	"computing": func(f *Facts) {
		withActivity(workfile.Computing)(f)
		f.CanRunJobs = true
		f.JobConsent = Allowed
	},
	"copying": func(f *Facts) {
		f.Owner.Work.Copy = workfile.Copy{Model: "flux1-dev", CopiedBytes: 4.2e9, TotalBytes: 11.9e9, SecondsLeft: 190}
	},
	"eight-gpus-and-long-names": func(f *Facts) {
		f.Inviter = longName
		f.Owner.Copies.Folder = `D:\` + longName
		f.Owner.Work.Copy = workfile.Copy{Model: longName, CopiedBytes: 1e9, TotalBytes: 12e9, SecondsLeft: 44000}
		f.Owner.Work.Devices[0] = workfile.Device{Name: longName, Activity: workfile.Computing}
		for range 7 {
			f.Owner.Work.Devices = append(f.Owner.Work.Devices, workfile.Device{Name: exampleGPU, Activity: workfile.Yielding})
		}
	},
	"paused": func(f *Facts) { f.IsPaused = true },
	"paused-for-game": func(f *Facts) {
		f.Child.Cluster.Self = &Node{IsPaused: true, IsPausedForGame: true, AutoPause: "another program uses its GPU cuda:0"}
	},
	"paused-for-comfyui": func(f *Facts) {
		f.Child.Cluster.Self = &Node{IsPaused: true, AutoPause: "its own ComfyUI is in use"}
	},
	"sharing-anyway": func(f *Facts) { f.Owner.IgnoresGames = true },
	"disk-full": func(f *Facts) {
		f.Owner.Copies.FreeBytes = 10.1e9
		f.Owner.Work.Failure = workfile.Failure{Model: "flux1-dev", Bytes: 11.9e9, Cause: workfile.CauseDiskFull}
	},
	"disk-nearly-full": func(f *Facts) { f.Owner.Copies.FreeBytes = 3e9 },
	"over-limit": func(f *Facts) {
		f.Owner.Work.Failure = workfile.Failure{Model: "ltx-2-19b", Bytes: 43.3e9, Cause: workfile.CauseLimit}
	},
	"copy-failed": func(f *Facts) { f.Owner.Work.Failure = workfile.Failure{Model: longName, Error: longError} },
	"drive-removed": func(f *Facts) {
		f.Owner.Copies = Copies{Folder: `E:\distorch-copies`, LimitBytes: 64e9, IsCustomFolder: true, IsUnavailable: true}
	},
	"delete-copies": withDialog(Dialog{Step: AskingToDeleteCopies}),
	"change-copies": withDialog(Dialog{Step: ChangingCopies}),
	"wrong-limit":   withDialog(Dialog{Step: ChangingCopies, Error: "Type a limit of at least 1 GB, such as 100 GB."}),
	"cannot-help": func(f *Facts) {
		problem := screen.Problem{Severity: screen.Error, What: longError, Fix: "Update the GPU's driver."}
		f.Child.Cluster.Self = &Node{CannotHelp: true, Problems: []screen.Problem{problem}}
	},
	"crashing": func(f *Facts) {
		f.Child = Child{Crashes: MaxCrashes, Problem: screen.Problem{Severity: screen.Error, What: longError, Fix: "Report it."}}
	},
	"wrong-date":   withWrongDate,
	"unpaired":     func(f *Facts) { f.Child = Child{IsRemoved: true} },
	"listing":      withDialog(Dialog{Step: Listing}),
	"asks-removal": withDialog(Dialog{Step: AskingToRemove, Items: []string{"This PC's membership in its cluster"}}),
	"deleting":     withDialog(Dialog{Step: Deleting}),
	"removed":      withDialog(Dialog{Step: Removed, Items: []string{`Kept in D:\distorch-copies: notes.txt`}}),
}

func TestScreensFileIsCurrent(t *testing.T) {
	screens := map[string]screen.Screen{}
	steps := map[Step]bool{}
	for role, examples := range map[Role]map[string]example{First: firstPCExamples, Second: secondPCExamples} {
		for name, change := range examples {
			f := newRunningPC(role)
			change(&f)
			screens[string(role)+"-"+name] = Describe(f)
			steps[f.Dialog.Step] = true
		}
	}
	for step := range ChangingCopies + 1 {
		if !steps[step] {
			t.Errorf("no example has the step %d", step)
		}
	}
	want, err := json.MarshalIndent(screens, "", "  ")
	if err != nil {
		t.Fatal(err)
	}
	want = append(want, '\n')
	if *update {
		if err := os.WriteFile(screensFile, want, 0o644); err != nil {
			t.Fatal(err)
		}
	}
	if got, err := os.ReadFile(screensFile); err != nil || !bytes.Equal(got, want) {
		t.Errorf("%s is outdated (%v); run go test ./cmd/internal/setup/flow -update", screensFile, err)
	}
}
