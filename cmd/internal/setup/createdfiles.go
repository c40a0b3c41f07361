// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/cmd/internal/advertise"
	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/setup/autostart"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/cmd/internal/setup/pytorch"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/internal/base/storageversion"
	"github.com/distorch/distorch/internal/base/workfile"
	"github.com/distorch/distorch/transport/identity"
)

// fileGroup is one item of the removal list: entries of the data directory, as patterns of filepath.Match.
type fileGroup struct {
	label    string
	patterns []string
}

// daemonLocks show that a daemon has used a data directory.
var daemonLocks = []string{"etcd.lock", "coordinator.lock", "agent.lock"}

// createdFiles lists the entries that distorch creates in a data directory. It omits the ComfyUI API's
// folder, which holds the user's uploads and results. It also omits the folder for copies,
// of which copyStore deletes only the copies. The locks come last, so that a removal can be repeated.
var createdFiles = []fileGroup{
	{"Cached copies of models", []string{"fetched", "patches", "blobs", "built-in"}},
	{"Keys, cluster state, measurements and logs", slices.Concat(identity.MemberFiles(), []string{
		"removed.json", "removals.pb", "join-token", "etcd", "etcd.removed-*", "leading", "copies", "history", "results", ".snapshot-*", ".restore-*",
		"calibration", "content", "guest-scratch", "guest-kernels", "recent.log", "agent.json", "health.json", SavedFlagsFile, "paused", "pause-status.json",
		workfile.Name, pausefile.IgnoreGamesName, backup.OthersFile, advertise.CoordinatorFile, advertise.AgentFile,
		advertise.PortsFile, "before-restore-*", "etcd.damaged-*", damagedFlagsFile, storageversion.File,
	}, daemonLocks)},
}

// listNames returns the names in a folder, or none if it is unreadable.
func listNames(folder string) (names []string) {
	entries, _ := os.ReadDir(folder) //nolint:errcheck // empty after an error
	for _, e := range entries {
		names = append(names, e.Name())
	}
	return names
}

// isDataDir reports whether distorch has used a folder. After a mistyped --data-dir, names such as
// "weights" and "cluster.json" are the user's own.
func isDataDir(folder string) bool {
	return exists(folder, "gossip.key") || slices.ContainsFunc(daemonLocks, func(name string) bool { return exists(folder, name) })
}

// A user has one PyTorch and one login entry for all data directories. These files in the manager's
// folder show that they belong to this one.
const (
	torchClaim = "owns-pytorch"
	loginClaim = "owns-login-entry"
)

func (s *localSystem) claim(name string) error { return writeJSON(s.folder(), name, true) }

// claimNewEnvironment precedes an installation. It leaves an existing environment to the command or the data directory
// that created it.
func (s *localSystem) claimNewEnvironment() error {
	if pytorch.Inspect().IsOurs {
		return nil
	}
	return s.claim(torchClaim)
}

// findPaths returns the group's existing entries.
func (g fileGroup) findPaths(dataDir string) (paths []string) {
	if !isDataDir(dataDir) {
		return nil
	}
	names := listNames(dataDir)
	for _, pattern := range g.patterns {
		for _, name := range names {
			if isMatch, err := filepath.Match(pattern, name); err == nil && isMatch {
				paths = append(paths, filepath.Join(dataDir, name))
			}
		}
	}
	return paths
}

// describeFiles returns an item of the removal list. It follows no links.
func describeFiles(label, folder string, paths ...string) string {
	var size int64
	for _, path := range paths {
		_ = filepath.Walk(path, func(_ string, info fs.FileInfo, err error) error { // unreadable files count as empty
			if err == nil && info.Mode().IsRegular() {
				size += info.Size()
			}
			return nil
		})
	}
	return fmt.Sprintf("%s (%s) in %s", label, bytesize.Decimal(size, 999.95, bytesize.Tera), folder)
}

// nameFolders lists the folders among paths, because a user may have put files into one.
func nameFolders(paths []string) string {
	var names []string
	for _, path := range paths {
		if len(listNames(path)) > 0 {
			names = append(names, filepath.Base(path))
		}
	}
	if len(names) == 0 {
		return ""
	}
	return ", with everything in: " + strings.Join(names, ", ")
}

func (s *localSystem) listCreated(ctx context.Context) (items []string) {
	if membership := s.readMembership(); membership == flow.First && !exists(s.Config.DataDir, backup.OthersFile) {
		items = append(items, "This PC's cluster, which ends for all its PCs")
	} else if membership != "" {
		items = append(items, "This PC's membership in its cluster")
	}
	items = append(items, s.openCopies().describeCopies()...)
	for _, g := range createdFiles {
		if paths := g.findPaths(s.Config.DataDir); len(paths) > 0 {
			items = append(items, describeFiles(g.label, s.Config.DataDir, paths...)+nameFolders(paths))
		}
	}
	if exists(s.folder()) {
		items = append(items, describeFiles("The program's copy and its settings", s.folder(), s.folder()))
	}
	if installed := pytorch.Inspect(); installed.IsOurs && exists(s.folder(), torchClaim) {
		label := "Python and PyTorch"
		if pytorch.InspectComfyUI().Version != "" {
			label = "Python, PyTorch and distorch's own ComfyUI"
		}
		items = append(items, describeFiles(label, installed.Dir, installed.Dir))
	}
	if exists(s.folder(), loginClaim) {
		items = append(items, "The login entry "+autostart.Location())
	}
	if _, hasRules := s.findFirewallRules(ctx); hasRules {
		items = append(items, "The rules of Windows Firewall for the program's copy, after an administrator's consent")
	}
	return items
}

func (s *localSystem) deleteCreated(ctx context.Context) (notes []string, _ error) {
	if f, hasRules := s.findFirewallRules(ctx); hasRules {
		if err := f.Remove(ctx, true); err != nil {
			notes = append(notes, toSentence(err.Error()))
		}
	}
	if exists(s.folder(), loginClaim) {
		if err := autostart.Disable(); err != nil {
			return nil, err
		}
	}
	if note, err := s.openCopies().deleteFolder(ctx); err != nil {
		return nil, err
	} else if note != "" {
		notes = append(notes, note)
	}
	var paths []string
	if installed := pytorch.Inspect(); installed.IsOurs && exists(s.folder(), torchClaim) {
		for _, name := range listNames(installed.Dir) {
			if !strings.HasPrefix(name, ".") && !isLink(installed.Dir) { // the hidden ownership marker must survive a failed attempt
				paths = append(paths, filepath.Join(installed.Dir, name))
			}
		}
		paths = append(paths, installed.Dir)
	}
	for _, g := range createdFiles {
		paths = append(paths, g.findPaths(s.Config.DataDir)...)
	}
	// Relays do not take over once relayFile is gone, so it is deleted before the lock is released.
	for _, path := range append(paths, filepath.Join(s.folder(), relayFile)) {
		if err := deleteWithRetries(ctx, path); err != nil {
			return nil, fmt.Errorf("cannot delete %s: %w; close the programs that use it, and try again", path, err)
		}
	}
	s.releaseLock()
	if left := deleteOwnFolder(s.folder()); left != "" {
		notes = append(notes, "The running program cannot delete itself. You can delete "+left+" later.")
	}
	if kept := listNames(s.Config.DataDir); len(kept) > 0 {
		return append(notes, "Kept in "+s.Config.DataDir+": "+strings.Join(kept, ", ")), nil
	}
	_ = os.Remove(s.Config.DataDir) // an empty mount point stays
	return notes, nil
}

func isLink(path string) bool {
	_, err := os.Readlink(path)
	return err == nil
}

// deleteWithRetries tries for 5 s. On Windows, the worker of a killed node keeps its files locked until it has ended.
func deleteWithRetries(ctx context.Context, path string) error {
	for triesLeft := 10; ; triesLeft-- {
		if err := os.RemoveAll(path); err == nil || triesLeft == 0 || !backoff.Sleep(ctx, time.Second/2) {
			return err
		}
	}
}

// deleteOwnFolder returns the path of a folder that remains, or "". Windows cannot delete a running
// program, so that is moved to the temporary folder.
func deleteOwnFolder(folder string) string {
	if os.RemoveAll(folder) == nil {
		return ""
	}
	temp, err := os.MkdirTemp("", "distorch-removed-")
	if err != nil {
		return folder
	}
	for _, name := range listNames(folder) {
		err = errors.Join(err, os.Rename(filepath.Join(folder, name), filepath.Join(temp, name)))
	}
	if err != nil || os.Remove(folder) != nil {
		_ = os.Remove(temp) // if nothing was moved
		return folder
	}
	return temp
}
