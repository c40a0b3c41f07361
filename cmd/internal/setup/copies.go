// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"context"
	"os"
	"time"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/internal/base/backoff"
	"github.com/distorch/distorch/internal/base/pausefile"
)

// ownerPollInterval is how often the GPUs' work and the copies' size are read.
const ownerPollInterval = time.Second

// watchOwner keeps flow.Facts.Owner current until ctx ends.
func (m *manager) watchOwner(ctx context.Context) {
	for {
		m.refreshOwner(ctx)
		if !backoff.Sleep(ctx, ownerPollInterval) {
			return
		}
	}
}

func (m *manager) refreshOwner(ctx context.Context) {
	owner := m.system.openCopies().readOwner()
	m.update(ctx, func(f *flow.Facts) { f.Owner = owner })
}

// actForOwner performs an action about copies or games, and ignores all others. It requires m.mu.
func (m *manager) actForOwner(id, value string) error {
	copies := m.system.openCopies()
	switch id {
	case flow.ShareAnyway, flow.PauseForGames:
		if err := pausefile.Dir(copies.Config.DataDir).SetIgnoresGames(id == flow.ShareAnyway); err != nil {
			return err
		}
		m.facts.Owner.IgnoresGames = id == flow.ShareAnyway
	case flow.DeleteCopies:
		m.begin(flow.AskingToDeleteCopies, id)
	case flow.ConfirmDeleteCopies:
		m.begin(flow.Preparing, id, m.stopSupervisor, copies.deleteCopies, m.resumeRole)
	case flow.ChangeCopies:
		m.begin(flow.ChangingCopies, id)
	case flow.SetCopiesLimit:
		m.changeChoice(func(choice *copyChoice) (err error) {
			choice.LimitBytes, err = parseLimit(value)
			return err
		})
	case flow.SetCopiesFolder:
		m.changeChoice(func(choice *copyChoice) (err error) {
			choice.Folder, err = copies.prepareFolder(value)
			return err
		})
	case flow.ResetCopiesFolder:
		m.changeChoice(func(choice *copyChoice) error {
			choice.Folder = ""
			return nil
		})
	}
	return nil
}

// changeChoice starts the operation that applies a change of the limit or the folder. If change fails, the dialog
// stays open with the error. It requires m.mu.
func (m *manager) changeChoice(change func(*copyChoice) error) {
	copies := m.system.openCopies()
	m.begin(flow.ChangingCopies, flow.ChangeCopies, func(ctx context.Context) error {
		before := copies.readChoice()
		choice := before
		if err := change(&choice); err != nil {
			m.show(ctx, flow.Dialog{Step: flow.ChangingCopies, Error: toSentence(err.Error())})
			return nil
		}
		if isSameFolder(choice.Folder, before.Folder) {
			choice.Folder = before.Folder
		}
		if choice == before {
			return m.resumeRole(ctx)
		}
		m.show(ctx, flow.Dialog{Step: flow.Preparing})
		if err := m.stopSupervisor(ctx); err != nil {
			return err
		}
		// The old copies go first, because the choice may have to be saved on the disk that they have filled.
		if choice.Folder != before.Folder {
			if _, err := copies.deleteFolder(ctx); err != nil {
				return err
			}
		}
		if err := copies.saveChoice(choice); err != nil {
			return err
		}
		return m.resumeRole(ctx)
	})
}

// isSameFolder reports whether two paths name one existing folder, such as through a link or in another letter case.
func isSameFolder(a, b string) bool {
	first, errA := os.Stat(a)
	second, errB := os.Stat(b)
	return errA == nil && errB == nil && os.SameFile(first, second)
}

// resumeRole is runRole after a change of the copies, whose result the next screen must already show.
func (m *manager) resumeRole(ctx context.Context) error {
	m.refreshOwner(ctx)
	return m.runRole(ctx)
}
