// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package flow

import (
	"slices"
	"strings"

	"github.com/distorch/distorch/cmd/internal/setup/screen"
	"github.com/distorch/distorch/internal/base/bytesize"
	"github.com/distorch/distorch/internal/base/workfile"
)

// The ids of the actions for copies of models.
const (
	DeleteCopies        = "delete-copies"
	ConfirmDeleteCopies = "confirm-delete-copies"
	ChangeCopies        = "change-copies"
	SetCopiesLimit      = "set-copies-limit"
	SetCopiesFolder     = "set-copies-folder"
	ResetCopiesFolder   = "reset-copies-folder"
)

const (
	changeCopiesLabel = "Change limit or folder"
	resetFolderLabel  = "Use the default folder"
)

// Owner holds what sharing costs the PC's owner, and the owner's choices about it.
type Owner struct {
	Work         workfile.Status
	Copies       Copies
	IgnoresGames bool
}

// Copies describes the folder with the copies of other PCs' models. The zero value means that it was not read yet.
type Copies struct {
	Folder     string
	UsedBytes  int64
	LimitBytes int64
	// FreeBytes and MinFreeBytes concern the folder's disk. Both are 0 if they are unknown.
	FreeBytes, MinFreeBytes int64
	IsCustomFolder          bool
	IsUnavailable           bool // The custom folder cannot be read, as when its drive was removed.
	// LimitSetting and FolderSetting name a setting of the user that takes precedence over the screen.
	LimitSetting, FolderSetting string
}

func formatBytes(n int64) string {
	return strings.Replace(bytesize.Decimal(n, 999.95, bytesize.Tera), ".0 ", " ", 1)
}

// describeDiskUse returns the sentence about copies that a sharing PC shows before it is paired.
func describeDiskUse(c Copies) string {
	return "Copies of its models take up to " + formatBytes(c.LimitBytes) +
		" here, and never fill the disk. You can change the limit and the folder afterwards."
}

// addCopies adds the section about copies. A first PC has it only if it holds some, or has its own folder for them.
func addCopies(s screen.Screen, f Facts) screen.Screen {
	c := f.Owner.Copies
	if f.Role == "" || c.Folder == "" || f.Role == First && c.UsedBytes == 0 && !c.IsCustomFolder {
		return s
	}
	s.Copies = &screen.Copies{
		Title: "Copies of models: " + formatBytes(c.UsedBytes) + " of " + formatBytes(c.LimitBytes),
		Lines: []string{c.Folder}, IsFolded: f.Role == First,
	}
	if c.MinFreeBytes > 0 {
		s.Copies.Lines = append(s.Copies.Lines, "The disk has "+formatBytes(c.FreeBytes)+" free. Below "+
			formatBytes(c.MinFreeBytes)+", idle copies are deleted.")
	}
	if c.UsedBytes > 0 {
		s.Actions = append(s.Actions, screen.Action{ID: DeleteCopies, Label: "Delete copies", Group: screen.GroupCopies})
	}
	change := screen.Action{ID: ChangeCopies, Label: changeCopiesLabel, Group: screen.GroupCopies}
	if problem := findCopyProblem(f); problem.What != "" {
		s.Problems = append(slices.Clone(s.Problems), problem)
		s.Copies.IsFolded = false
		change.Style = screen.Primary
	}
	if c.IsUnavailable {
		s.Copies.Title = "Copies of models: unavailable"
		if c.FolderSetting == "" {
			s.Actions = slices.Insert(s.Actions, 0, primaryButton(ResetCopiesFolder, resetFolderLabel))
			change.Style = ""
		}
	}
	s.Actions = append(s.Actions, change)
	return s
}

// findCopyProblem returns why models cannot be copied to this PC, or the zero value.
func findCopyProblem(f Facts) screen.Problem {
	c := f.Owner.Copies
	failure := f.Owner.Work.Failure
	model := failure.Model + " (" + formatBytes(failure.Bytes) + ")"
	freeSpace := `Free some disk space, or choose another disk with "` + changeCopiesLabel + `".`
	warn := func(what, fix string) screen.Problem {
		return screen.Problem{Severity: screen.Warning, What: what, Fix: fix}
	}
	switch {
	case c.IsUnavailable:
		fix := `Connect its drive, or click "` + resetFolderLabel + `".`
		if c.FolderSetting != "" {
			fix = "Connect its drive, or change " + c.FolderSetting + " and restart."
		}
		return screen.Problem{Severity: screen.Error, What: "The folder for copies is missing: " + c.Folder, Fix: fix}
	case failure.Cause == workfile.CauseLimit:
		return warn(model+" does not fit within the limit for copies.", `Raise it with "`+changeCopiesLabel+`".`)
	case failure.Cause == workfile.CauseDiskFull:
		return warn("The disk is too full for a copy of "+model+".", freeSpace)
	case c.FreeBytes < c.MinFreeBytes:
		return warn("The disk is nearly full, so no further model is copied.", freeSpace)
	case failure.Model != "":
		return warn("Cannot copy "+failure.Model+": "+failure.Error,
			"distorch tries again by itself. Check both PCs' network, and the folder's drive.")
	}
	return screen.Problem{}
}

// describeRestart returns the consequence of a change that restarts the node.
func describeRestart(f Facts) string {
	if f.Role == First {
		return "distorch restarts on this PC, which interrupts the work of your other GPUs."
	}
	return "distorch restarts on this PC. If it is computing, " + nameFirstPC(f) + " takes that work over."
}

// describeCopiesDialog returns the screen of the steps AskingToDeleteCopies and ChangingCopies.
func describeCopiesDialog(f Facts) screen.Screen {
	c := f.Owner.Copies
	if f.Dialog.Step == AskingToDeleteCopies {
		text := "Your own files are kept. A model is copied again when it is needed. " + describeRestart(f)
		s := newScreen(screen.Consent, "Delete "+formatBytes(c.UsedBytes)+" of copies?", text,
			dangerButton(ConfirmDeleteCopies, "Delete"), cancelButton)
		s.Items = []string{c.Folder}
		return s
	}
	s := newScreen(screen.Consent, "Limit and folder for copies",
		"With a new folder, the present copies are deleted. Your own files are kept. "+describeRestart(f))
	if c.LimitSetting == "" {
		field := &screen.Field{Label: "Limit, such as 100 GB", Value: formatBytes(c.LimitBytes)}
		s.Actions = append(s.Actions, screen.Action{ID: SetCopiesLimit, Label: "Set limit", Field: field})
	} else {
		s.Items = append(s.Items, "The limit is set by "+c.LimitSetting+".")
	}
	if c.FolderSetting == "" {
		field := &screen.Field{Label: "Full path of an existing folder", Value: c.Folder}
		s.Actions = append(s.Actions, screen.Action{ID: SetCopiesFolder, Label: "Set folder", Field: field})
		if c.IsCustomFolder {
			s.Actions = append(s.Actions, button(ResetCopiesFolder, resetFolderLabel))
		}
	} else {
		s.Items = append(s.Items, "The folder is set by "+c.FolderSetting+".")
	}
	s.Actions = append(s.Actions, cancelButton)
	if f.Dialog.Error != "" {
		s.Problems = []screen.Problem{{Severity: screen.Error, What: "Nothing was changed.", Fix: f.Dialog.Error}}
	}
	return s
}
