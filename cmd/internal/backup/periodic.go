// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package backup

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"time"

	"github.com/distorch/distorch/cmd/internal/machine"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/dirlist"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

const (
	periodicDir     = "copies"
	periodicSuffix  = ".distorch"
	periodicPattern = "state-%016d" + periodicSuffix // named after the revision of the last change
	periodicKept    = 3
	firstBackup     = time.Minute // after the start
	backupInterval  = 30 * time.Minute
)

// Periodic keeps automatic backups of the embedded etcd in the data directory. They protect against
// a damaged etcd, but not against a lost disk.
type Periodic struct {
	Dir     identity.Dir
	Store   *store.Store
	Version string
	Log     *slog.Logger
}

// Run makes a backup at every interval in which the state has changed, until ctx ends.
func (p Periodic) Run(ctx context.Context) error {
	for delay := firstBackup; backoff.Sleep(ctx, delay); delay = backupInterval {
		if err := p.save(ctx); err != nil && ctx.Err() == nil {
			p.Log.Warn("cannot make the automatic backup of the cluster's state", "error", machine.ExplainFullDisk(p.Dir, err))
		}
	}
	return nil
}

// save makes a backup, unless one of the same revision exists, and removes the oldest ones.
func (p Periodic) save(ctx context.Context) error {
	revision, err := p.Store.Lasting(ctx)
	if err != nil {
		return err
	}
	dir := filepath.Join(p.Dir.Path(), periodicDir)
	path := filepath.Join(dir, fmt.Sprintf(periodicPattern, revision))
	if _, err := os.Stat(path); err == nil {
		return nil
	}
	if err := os.MkdirAll(dir, 0o700); err != nil {
		return err
	}
	for _, f := range append(dirlist.Find(p.Dir.Path(), ".snapshot-", ""), dirlist.Find(dir, ".state-", "")...) { // left by a power cut
		if info, err := os.Stat(f); err == nil && time.Since(info.ModTime()) > backupInterval { // no backup is still writing it
			err = os.Remove(f)
			p.Log.Debug("removing the remains of an interrupted backup", "path", f, "error", err)
		}
	}
	err = wholefile.Write(path, wholefile.Private, func(w io.Writer) error {
		_, err := Write(ctx, p.Dir, p.Version, time.Now(), w, p.Log)
		return err
	})
	if err != nil {
		return err
	}
	// The clock may have gone back, so the new backup is kept whatever its time.
	all := slices.DeleteFunc(listPeriodic(dir), func(f string) bool { return f == path })
	for _, old := range all[:max(0, len(all)+1-periodicKept)] {
		err = errors.Join(err, os.Remove(old))
	}
	return err
}

// listPeriodic returns the automatic backups in a folder, the oldest first.
func listPeriodic(dir string) []string {
	type file struct {
		path string
		at   time.Time
	}
	var out []file
	paths := dirlist.Find(dir, "state-", periodicSuffix)
	for _, p := range paths {
		if info, err := os.Stat(p); err == nil {
			out = append(out, file{p, info.ModTime()})
		}
	}
	slices.SortStableFunc(out, func(a, b file) int { return a.at.Compare(b.at) })
	paths = paths[:0]
	for _, f := range out {
		paths = append(paths, f.path)
	}
	return paths
}

// ExplainDamage adds the way to recover to err if err reports a damaged etcd.
func ExplainDamage(dir identity.Dir, err error) error {
	damage, ok := errors.AsType[*store.DamagedError](err)
	if !ok {
		return err
	}
	const lost = "it holds the deployments, node names and client tokens"
	if all := listPeriodic(filepath.Join(dir.Path(), periodicDir)); len(all) > 0 {
		newest := all[len(all)-1]
		when := "an earlier time"
		if info, err := os.Stat(newest); err == nil {
			when = info.ModTime().Format(time.DateTime)
		}
		return fmt.Errorf("%w; %s. Restore the automatic backup from %s with: distorch restore --data-dir %s %s", err, lost, when, dir.Path(), newest)
	}
	return fmt.Errorf("%w; %s. Restore a backup with `distorch restore`. Without one, move %s away: the cluster then starts with an empty state, and its machines must join again with new tokens", err, lost, damage.Dir)
}
