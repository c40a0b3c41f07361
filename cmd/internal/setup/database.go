// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"fmt"
	"path/filepath"
	"time"

	"github.com/distorch/distorch/cmd/internal/backup"
	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/store"
	"github.com/distorch/distorch/transport/identity"
)

// repairWith returns an operation that replaces the damaged database. The node pack then gets a new token, because
// the database may not have its present one.
func (m *manager) repairWith(replace func(context.Context) error) func(context.Context) error {
	return func(ctx context.Context) error {
		if err := replace(ctx); err != nil {
			return err
		}
		return m.store(func(s *storedState) { s.Connection = "" })
	}
}

func (s *localSystem) describeDamage() *flow.Damage {
	damage := &flow.Damage{Folder: s.Config.DataDir}
	if _, made := backup.FindIntact(s.Config.DataDir); !made.IsZero() {
		damage.BackupTime = formatDate(made) + made.Local().Format(", 15:04")
	}
	return damage
}

func (s *localSystem) restoreDatabase(ctx context.Context) error {
	return s.changeStoppedMachine(func(dir identity.Dir) error {
		return backup.RestoreIntact(ctx, dir, time.Now(), s.Log)
	})
}

func (s *localSystem) resetDatabase(context.Context) error {
	return s.changeStoppedMachine(func(dir identity.Dir) error { return backup.MoveStateAside(dir, time.Now()) })
}

// changeStoppedMachine calls change while it holds the daemons' locks.
func (s *localSystem) changeStoppedMachine(change func(identity.Dir) error) error {
	dir, err := identity.OpenDir(s.Config.DataDir)
	if err != nil {
		return err
	}
	for _, name := range daemonLocks {
		lock, err := store.Lock(filepath.Join(dir.Path(), name))
		if err != nil {
			return fmt.Errorf("cannot lock %s: %w; close any other distorch on this PC, and try again", dir.Path(), err)
		}
		defer lock.Close()
	}
	return change(dir)
}
