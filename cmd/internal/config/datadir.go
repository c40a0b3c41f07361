// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"runtime"
	"strings"
)

// Places are the system-wide paths of the service's settings file and data directory.
type Places struct{ Settings, State string }

// ServicePlaces returns the paths for this operating system.
func ServicePlaces() Places {
	switch runtime.GOOS {
	case "windows":
		dir := filepath.Join(cmp.Or(os.Getenv("ProgramData"), `C:\ProgramData`), "distorch")
		return Places{filepath.Join(dir, "distorch.yaml"), filepath.Join(dir, "state")}
	case "darwin":
		dir := "/Library/Application Support/distorch"
		return Places{dir + "/distorch.yaml", dir + "/state"}
	}
	return Places{"/etc/distorch/distorch.yaml", "/var/lib/distorch"}
}

// environment holds the inputs that determine the default data directory.
type environment struct {
	system  string              // as runtime.GOOS has it
	getenv  func(string) string // of this process
	home    string              // the user's; empty: none
	root    bool
	tempDir string // a folder that is emptied when the machine restarts
	service Places
	exists  func(path string) bool
}

func currentEnvironment() environment {
	home, err := os.UserHomeDir()
	if err != nil {
		home = ""
	}
	return environment{
		system: runtime.GOOS, getenv: os.Getenv, home: home, root: os.Geteuid() == 0, tempDir: filepath.Join(os.TempDir(), "distorch"), service: ServicePlaces(),
		exists: func(path string) bool { _, err := os.Stat(path); return err == nil },
	}
}

// dataDir returns the user's data directory. If that belongs to no cluster and the
// machine has a service, it returns the service's.
func (s environment) dataDir() string {
	own := s.userDir()
	switch {
	case own != "" && s.exists(filepath.Join(own, "cluster.json")):
		return own
	case s.exists(s.service.Settings):
		return s.service.State
	case own != "":
		return own
	}
	// systemd makes this folder for a unit with StateDirectory=, and sets no HOME
	// for one without User=.
	state, _, _ := strings.Cut(s.getenv("STATE_DIRECTORY"), ":")
	switch {
	case state != "":
		return state
	case s.root:
		return s.service.State
	}
	return s.tempDir // CheckState keeps identities out of it
}

// userDir returns the per-user data directory, or "" if the process has no home.
func (s environment) userDir() string {
	if dir := s.getenv("XDG_DATA_HOME"); dir != "" && s.system == "linux" {
		return filepath.Join(dir, "distorch")
	}
	return OwnDir(s.system, s.home)
}

// OwnDir is the data directory of the user with this home.
func OwnDir(system, home string) string {
	switch {
	case home == "":
		return ""
	case system == "windows":
		return filepath.Join(home, "AppData", "Local", "distorch")
	case system == "darwin":
		return filepath.Join(home, "Library", "Application Support", "distorch")
	}
	return filepath.Join(home, ".local", "share", "distorch")
}

// CheckState returns an error if the data directory is a default that would not
// survive a reboot, and so must not hold an identity.
func (c *Config) CheckState() error {
	if c.origins["data_dir"].Source != "default" {
		return nil
	}
	return currentEnvironment().checkState(c.DataDir)
}

func (s environment) checkState(dir string) error {
	if dir == s.tempDir {
		return errors.New("data_dir: this process has no HOME to keep its identity in; name a folder that survives a reboot with --data-dir or DISTORCH_DATA_DIR")
	}
	// An installation without HOME may have stored its identity in the temporary folder.
	if s.userDir() == "" && s.exists(filepath.Join(s.tempDir, "cluster.json")) && !s.exists(filepath.Join(dir, "cluster.json")) {
		return fmt.Errorf("data_dir: %s is empty, but there is a cluster's identity in %s, which is lost at a reboot; if it is this machine's, stop distorch and run mv %s %s; otherwise delete it", dir, s.tempDir, s.tempDir, dir)
	}
	return nil
}
