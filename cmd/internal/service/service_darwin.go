// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package service

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"
)

const (
	plistFile = "/Library/LaunchDaemons/" + Label + ".plist"
	target    = "system/" + Label
	logFile   = "/Library/Logs/distorch/distorch.log"

	stopTime  = 90 * time.Second // longer than ExitTimeOut
	lookEvery = 200 * time.Millisecond
)

// Restart, Stop and Logs are the shell commands that control the service.
const (
	Restart = "sudo launchctl kickstart -k " + target
	Stop    = "sudo launchctl bootout " + target
	Logs    = "tail -n 50 " + logFile
)

// Text returns the service definition that Install writes.
func Text(s Spec) string { return Plist(s, logFile) }

// Install writes the daemon's property list and starts or restarts it.
func Install(ctx context.Context, s Spec) (started bool, err error) {
	// launchd makes the log as the service's user.
	if err := os.MkdirAll(filepath.Dir(logFile), 0o755); err != nil {
		return false, err
	}
	if _, err := runCommand(ctx, "chown", s.User, filepath.Dir(logFile)); err != nil {
		return false, err
	}
	if err := write(plistFile, Text(s)); err != nil {
		return false, err
	}
	if err := unload(ctx); err != nil {
		return false, err
	}
	for _, args := range [][]string{{"enable", target}, {"bootstrap", "system", plistFile}} {
		if _, err := runCommand(ctx, "launchctl", args...); err != nil {
			return false, err
		}
	}
	return true, nil
}

func loaded(ctx context.Context) bool {
	_, err := runCommand(ctx, "launchctl", "print", target)
	return err == nil
}

// unload stops the daemon, if it is there, and waits for its end: launchd takes no
// other of its name before.
func unload(ctx context.Context) error {
	if !loaded(ctx) {
		return nil
	}
	if _, err := runCommand(ctx, "launchctl", "bootout", target); err != nil {
		return err
	}
	ctx, cancel := context.WithTimeoutCause(ctx, stopTime, errors.New("the service did not stop"))
	defer cancel()
	tick := time.NewTicker(lookEvery)
	defer tick.Stop()
	for loaded(ctx) {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return nil
}

// Uninstall stops the daemon and takes its property list away; ErrAbsent if there
// is none.
func Uninstall(ctx context.Context) error {
	if _, err := os.Stat(plistFile); errors.Is(err, fs.ErrNotExist) {
		return ErrAbsent
	}
	if err := unload(ctx); err != nil {
		return err
	}
	return os.Remove(plistFile)
}

// Query asks launchd.
func Query(ctx context.Context) (State, error) {
	if _, err := os.Stat(plistFile); errors.Is(err, fs.ErrNotExist) {
		return State{}, nil
	}
	s := State{Installed: true, Boot: true, Detail: "not loaded"}
	out, err := runCommand(ctx, "launchctl", "print", target)
	if err != nil {
		return s, nil // that is how it says so
	}
	for line := range strings.Lines(out) {
		if state, ok := strings.CutPrefix(strings.TrimSpace(line), "state = "); ok {
			s.Detail, s.Running = state, state == "running"
			break
		}
	}
	return s, nil
}

// Tail returns the last lines of the service's log.
func Tail(ctx context.Context) string {
	out, err := runCommand(ctx, "tail", "-n", "10", logFile)
	if err != nil {
		return ""
	}
	return out
}
