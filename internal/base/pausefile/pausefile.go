// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package pausefile connects `distorch pause` and `resume` with the agent of the same data directory. It uses files, so
// a pause needs no network and lasts across restarts.
//
// The commands own the request, and the agent owns the status. Both import it.
package pausefile

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"github.com/distorch/distorch/internal/base/wholefile"
)

// Dir is a data directory. The empty Dir has no request and stores no status.
type Dir string

// Causes of a pause.
const (
	CauseOwner   = "owner"
	CauseGPUBusy = "gpu_busy"
	CauseComfyUI = "comfyui"
)

// Status says why an agent has unloaded its models. The zero value means that it takes work.
type Status struct {
	Cause  string `json:"cause,omitempty"`
	Detail string `json:"detail,omitempty"`
}

func (d Dir) requestPath() string { return filepath.Join(string(d), "paused") }
func (d Dir) statusPath() string  { return filepath.Join(string(d), "pause-status.json") }

// SetRequested requests a pause or withdraws the request. The file is empty, so it fits on a full disk.
func (d Dir) SetRequested(isRequested bool) error {
	if isRequested {
		return wholefile.Bytes(d.requestPath(), wholefile.Private, nil)
	}
	return remove(d.requestPath())
}

// IsRequested reports whether the PC's owner has requested a pause.
func (d Dir) IsRequested() bool {
	_, err := os.Stat(d.requestPath())
	return d != "" && err == nil
}

// IgnoreGamesName is the file that exists while the owner shares the GPU even during a game.
const IgnoreGamesName = "share-anyway"

// SetIgnoresGames records whether the node keeps working while another program keeps its GPU busy.
func (d Dir) SetIgnoresGames(ignoresGames bool) error {
	path := filepath.Join(string(d), IgnoreGamesName)
	if ignoresGames {
		return wholefile.Bytes(path, wholefile.Private, nil)
	}
	return remove(path)
}

// IgnoresGames reports whether the PC's owner has turned off the pauses with the cause CauseGPUBusy.
func (d Dir) IgnoresGames() bool {
	_, err := os.Stat(filepath.Join(string(d), IgnoreGamesName))
	return d != "" && err == nil
}

// WriteStatus records the agent's status.
func (d Dir) WriteStatus(s Status) error {
	text, err := json.Marshal(s)
	if d == "" || err != nil {
		return err
	}
	return wholefile.Bytes(d.statusPath(), wholefile.Private, text)
}

// ReadStatus returns the agent's status, or fs.ErrNotExist if the agent has not registered yet.
func (d Dir) ReadStatus() (s Status, err error) {
	text, err := wholefile.Read(d.statusPath())
	if err == nil {
		err = json.Unmarshal(text, &s)
	}
	return s, err
}

// RemoveStatus deletes the status of an earlier process.
func (d Dir) RemoveStatus() error { return remove(d.statusPath()) }

func remove(path string) error {
	if err := os.Remove(path); !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	return nil
}
