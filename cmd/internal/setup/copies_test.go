// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/distorch/distorch/cmd/internal/config"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/internal/base/workfile"
)

var loadDefaults = sync.OnceValues(func() (*config.Config, error) { return config.Load(nil, "") })

// openCopies gives the simulated PC a real data directory beside the manager's folder.
func (p *fakePC) openCopies() copyStore {
	defaults, err := loadDefaults()
	requireEqual(p.t, "error", err, nil)
	cfg := *defaults
	cfg.DataDir = filepath.Join(filepath.Dir(p.folder), "data")
	return copyStore{Options: Options{Config: &cfg}}
}

func writeTestFile(t *testing.T, content string, path ...string) string {
	t.Helper()
	file := filepath.Join(path...)
	requireEqual(t, "error", os.MkdirAll(filepath.Dir(file), 0o700), nil)
	requireEqual(t, "error", os.WriteFile(file, []byte(content), 0o600), nil)
	return file
}

// addCopy writes a copy into a folder, and the owner's files beside and inside it.
func addCopy(t *testing.T, folder string) (weights string, ownersFiles []string) {
	dir := filepath.Join(folder, strings.Repeat("a", 32))
	writeTestFile(t, `{"model": "m"}`, dir, "pieces.json")
	writeTestFile(t, `{"names": ["flux.safetensors"]}`, dir, "files.json")
	return writeTestFile(t, strings.Repeat("w", 1<<16), dir, "flux.safetensors"), []string{
		writeTestFile(t, "own", folder, "own.safetensors"), writeTestFile(t, "own", dir, "a.safetensors"),
		writeTestFile(t, "own", folder, strings.Repeat("b", 32), "own.safetensors"),
	}
}

func requireOnlyCopyDeleted(t *testing.T, weights string, ownersFiles []string) {
	t.Helper()
	requireEqual(t, "the copy exists", exists(weights), false)
	for _, file := range ownersFiles {
		requireEqual(t, file+" exists", exists(file), true)
	}
}

// simulateSecondPC runs a test on a PC that has just been paired.
func simulateSecondPC(t *testing.T, run func(*testing.T, *fakePC, user, copyStore)) {
	simulate(t, fakeState{inviters: onlyDen}, func(t *testing.T, pc *fakePC) {
		copies := pc.openCopies()
		requireEqual(t, "error", os.MkdirAll(copies.folder(), 0o700), nil)
		writeTestFile(t, "", copies.Config.DataDir, "agent.lock")
		u := pc.open(pack)
		u.click("Share this GPU", screen.Confirming, "take up to 64 GB here")
		u.click("The digits match", screen.Ready, "Sharing with den")
		run(t, pc, u, copies)
	})
}

// enter posts a field, and checks the next screen.
func (u user) enter(action, value string, state screen.State, text string) {
	u.t.Helper()
	requireEqual(u.t, "refusal", u.Handle(Request{action, value}).Error, "")
	u.see(state, text)
}

func (u user) requireCopies(want string) {
	u.t.Helper()
	got := fmt.Sprint(u.see(screen.Ready, "").Screen.Copies)
	requireEqual(u.t, got+" has "+want, strings.Contains(got, want), true)
}

func TestDeleteCopiesStopsTheModelInUse(t *testing.T) {
	simulateSecondPC(t, func(t *testing.T, pc *fakePC, u user, copies copyStore) {
		u.requireRefusal(flow.DeleteCopies, "")
		weights, ownersFiles := addCopy(t, copies.defaultFolder())
		work := workfile.Status{Devices: []workfile.Device{{Name: "RTX", Activity: workfile.Computing}}}
		requireEqual(t, "error", workfile.Write(copies.Config.DataDir, work), nil)
		u.see(screen.Ready, "RTX Computing for den")
		u.requireRefusal(flow.ConfirmDeleteCopies, "")
		u.click("Delete copies", screen.Consent, "den takes that work over")
		u.click("Cancel", screen.Ready, "")
		requireEqual(t, "the copy exists", exists(weights), true)
		u.click("Delete copies", screen.Consent, "")
		u.click("Delete", screen.Ready, "")
		requireEqual(t, "starts", pc.get().starts, 2)
		requireOnlyCopyDeleted(t, weights, ownersFiles)
		u.requireCopies("0 B of 64 GB")
	})
}

func TestNonsenseChangesNeitherLimitNorFolder(t *testing.T) {
	simulateSecondPC(t, func(t *testing.T, pc *fakePC, u user, copies copyStore) {
		u.click("Change limit or folder", screen.Consent, "")
		for _, limit := range []string{"", "many", "-5", "0", "5 MB", "50%", "NaN", "Inf", "1e99", "9999999999 TB", "<b>"} {
			u.enter(flow.SetCopiesLimit, limit, screen.Consent, "at least 1 GB")
		}
		outside := t.TempDir()
		for folder, want := range map[string]string{
			"": "full path", "models": "full path", outside + "\x00": "full path",
			filepath.Join(outside, "absent"): "no folder", filepath.Join(outside, strings.Repeat("x", 900)): "no folder",
			writeTestFile(t, "", outside, "file"): "no folder", copies.folder(): "belongs to distorch",
			filepath.Dir(writeTestFile(t, "", outside, "taken", customCopiesName)): "Cannot write",
		} {
			u.enter(flow.SetCopiesFolder, folder, screen.Consent, want)
		}
		u.enter(flow.SetCopiesFolder, copies.defaultFolder(), screen.Ready, "")
		requireEqual(t, "choice", copies.readChoice(), copyChoice{})
		requireEqual(t, "starts", pc.get().starts, 1)
		u.click("Change limit or folder", screen.Consent, "")
		u.enter(flow.SetCopiesLimit, " 100 ", screen.Ready, "")
		u.requireCopies("of 100 GB")
		requireEqual(t, "starts", pc.get().starts, 2)
	})
}

func TestCopiesMoveToADriveThatIsRemoved(t *testing.T) {
	simulateSecondPC(t, func(t *testing.T, pc *fakePC, u user, copies copyStore) {
		weights, ownersFiles := addCopy(t, copies.defaultFolder())
		drive := t.TempDir()
		folder := filepath.Join(drive, customCopiesName)
		u.click("Change limit or folder", screen.Consent, "")
		u.enter(flow.SetCopiesFolder, `"`+drive+`"`, screen.Ready, "")
		u.requireCopies(folder)
		requireOnlyCopyDeleted(t, weights, ownersFiles)

		requireEqual(t, "error", os.Remove(folder), nil)
		u.see(screen.Ready, "folder for copies is missing")
		u.Close()
		u = pc.open(pack)
		u.see(screen.Ready, "folder for copies is missing")
		u.click("Use the default folder", screen.Ready, "")
		u.requireCopies(copies.defaultFolder())
		requireEqual(t, "entries of the mount point", len(listNames(drive)), 0)
	})
}

func TestShareAnywayOverridesOnlyAGame(t *testing.T) {
	simulateSecondPC(t, func(t *testing.T, _ *fakePC, u user, copies copyStore) {
		dir := pausefile.Dir(copies.Config.DataDir)
		u.requireRefusal(flow.ShareAnyway, "")
		work := workfile.Status{Devices: []workfile.Device{{Activity: workfile.Yielding}}}
		requireEqual(t, "error", workfile.Write(string(dir), work), nil)
		u.see(screen.Ready, "another program uses it")
		u.click("Share anyway", screen.Ready, "Games do not pause")
		requireEqual(t, "the agent ignores games", dir.IgnoresGames(), true)
		u.click("Pause for games again", screen.Ready, "Share anyway")
		requireEqual(t, "the agent ignores games", dir.IgnoresGames(), false)
	})
}

func TestNodeGetsTheChoiceUnlessASettingOverridesIt(t *testing.T) {
	choice := copyChoice{LimitBytes: 5e9, Folder: t.TempDir()}
	readLimit := func() (limit int64) {
		s := newLocalSystem(t)
		requireEqual(t, "error", s.openCopies().saveChoice(choice), nil)
		environment := s.buildCommand(t.Context(), childSpec{role: flow.Second}).Environ()
		for _, want := range []string{"DIR=" + choice.Folder, "KEEP_FREE=10000000000"} {
			requireEqual(t, want, slices.Contains(environment, "DISTORCH_MODELS_CACHE_"+want), true)
		}
		for _, variable := range environment {
			if value, isLimit := strings.CutPrefix(variable, "DISTORCH_MODELS_CACHE="); isLimit {
				requireEqual(t, "error", json.Unmarshal([]byte(value), &limit), nil)
			}
		}
		requireEqual(t, "the limit on the screen", s.openCopies().findLimit(), limit)
		return limit
	}
	requireEqual(t, "limit", readLimit(), choice.LimitBytes)
	t.Setenv("DISTORCH_MODELS_CACHE", "7")
	requireEqual(t, "limit", readLimit(), 7)
}

func TestRemovalKeepsTheOwnersFilesAmongTheCopies(t *testing.T) {
	for _, choice := range []copyChoice{{}, {Folder: filepath.Join(t.TempDir(), customCopiesName)}} {
		s := newLocalSystem(t)
		s.releaseLock = func() {}
		copies := s.openCopies()
		requireEqual(t, "error", copies.saveChoice(choice), nil)
		writeTestFile(t, "", s.Config.DataDir, "agent.lock")
		weights, ownersFiles := addCopy(t, copies.findFolder())
		requireEqual(t, "listed", strings.Contains(fmt.Sprint(copies.describeCopies()), copies.findFolder()), true)
		notes, err := s.deleteCreated(t.Context())
		requireEqual(t, "error", err, nil)
		requireEqual(t, "the kept files are named", strings.HasPrefix(notes[0], "Kept in"), true)
		requireOnlyCopyDeleted(t, weights, ownersFiles)
	}
}
