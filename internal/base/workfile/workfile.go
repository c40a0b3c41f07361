// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package workfile reports what an agent does to the setup manager of the same data directory. It uses a file, because
// a sharing PC has no operator's identity with which to ask its agent.
//
// The agent writes the status, and the manager reads it. Both import this package.
package workfile

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/distorch/distorch/internal/base/wholefile"
)

// Name is the file's name in the data directory.
const Name = "work-status.json"

// Activity is what a device does.
type Activity string

// The activities.
const (
	Idle      Activity = "idle"
	Holding   Activity = "holding" // idle, with a model in its memory
	Measuring Activity = "measuring"
	Loading   Activity = "loading"
	Computing Activity = "computing"
	Yielding  Activity = "yielding" // paused, because another program keeps it busy
)

// Status is the work of an agent at one moment.
type Status struct {
	PID     int      `json:"pid"`
	Devices []Device `json:"devices"` // the GPUs, or the CPU of a PC without one
	Copy    Copy     `json:"copy,omitzero"`
	// Failure describes the latest copy, if that has failed.
	Failure Failure `json:"failure,omitzero"`
}

// Device is a GPU or a CPU.
type Device struct {
	Name     string   `json:"name"` // such as NVIDIA GeForce RTX 3060
	Activity Activity `json:"activity"`
}

// Copy is a running download of a model. The zero value means that none runs.
type Copy struct {
	Model       string `json:"model"`
	CopiedBytes int64  `json:"copied_bytes"`
	TotalBytes  int64  `json:"total_bytes"`
	SecondsLeft int64  `json:"seconds_left"` // 0 while it is unknown
}

// The causes of a Failure. Any other cause is empty.
const (
	CauseLimit    = "limit"
	CauseDiskFull = "disk_full"
)

// Failure is a copy that has failed. The zero value means that none has.
type Failure struct {
	Model string `json:"model"`
	Bytes int64  `json:"bytes"`
	Cause string `json:"cause"`
	Error string `json:"error"`
}

// Write records the status. After a failure, as on a full disk, it deletes the outdated one.
func Write(dataDir string, s Status) error {
	text, err := json.Marshal(s)
	if err == nil {
		err = wholefile.Bytes(filepath.Join(dataDir, Name), wholefile.Private, text)
	}
	if err != nil {
		return errors.Join(err, Remove(dataDir))
	}
	return nil
}

// Read returns the status of the agent with a process id, or the zero value if it has recorded none.
func Read(dataDir string, pid int) Status {
	var s Status
	text, err := wholefile.Read(filepath.Join(dataDir, Name))
	if err != nil || json.Unmarshal(text, &s) != nil || s.PID != pid {
		return Status{}
	}
	return s
}

// Remove deletes the status, if there is one.
func Remove(dataDir string) error {
	if err := os.Remove(filepath.Join(dataDir, Name)); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
