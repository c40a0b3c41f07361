// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package setup

import (
	"errors"
	"fmt"
	"path/filepath"
	"strings"
	"syscall"

	"github.com/distorch/distorch/cmd/internal/setup/flow"
	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/store"
)

// The exit codes with which a supervised daemon reports a fault that has its own remedy. Users never see them.
const (
	ExitDamagedDatabase = 65
	ExitFullDisk        = 66
	ExitDamagedFlags    = 67
)

// SavedFlagsFile is the file in the data directory that holds the flags of the last successful `up`.
const SavedFlagsFile = "up-flags.json"

// damagedFlagsFile is the name under which an unreadable SavedFlagsFile is kept.
const damagedFlagsFile = SavedFlagsFile + ".damaged"

// DamagedFlagsError is the error of an unreadable SavedFlagsFile.
type DamagedFlagsError struct{ Err error }

func (e DamagedFlagsError) Error() string { return e.Err.Error() }

// FindExitCode returns the exit code above that fits a supervised daemon's error, or 0.
func FindExitCode(err error) int {
	switch {
	case oserror.Is(err, syscall.ENOSPC):
		return ExitFullDisk
	case errors.As(err, new(*store.DamagedError)):
		return ExitDamagedDatabase
	case errors.As(err, new(DamagedFlagsError)):
		return ExitDamagedFlags
	}
	return 0
}

// explainExit describes the end of a child by its exit code. It also moves damaged flags aside, because the manager
// passes all flags that the next start needs.
func (s *localSystem) explainExit(code int, status, lastLine string) childExit {
	dataDir := s.Config.DataDir
	what := fmt.Sprintf("distorch has stopped (%s).", status)
	message, isError := strings.CutPrefix(lastLine, "distorch: ")
	if cause := flow.RemoveCommands(message); isError && code > 0 && cause != "" {
		what = "distorch has stopped: " + cause
	}
	switch code {
	case ExitDamagedDatabase:
		exit := newExit(exitBlocked, what, "")
		exit.damage = s.describeDamage()
		return exit
	case ExitFullDisk:
		return newExit(exitBlocked, "The disk of "+dataDir+" is full.", "Free some space on it.")
	case ExitDamagedFlags:
		path := filepath.Join(dataDir, SavedFlagsFile)
		if err := wholefile.Rename(path, filepath.Join(dataDir, damagedFlagsFile)); err != nil {
			return newExit(exitBlocked, what, "Delete the file "+path+".")
		}
	}
	log := filepath.Join(dataDir, "recent.log")
	return newExit(exitCrashed, what, "If this continues, report it with the file "+log+".")
}
