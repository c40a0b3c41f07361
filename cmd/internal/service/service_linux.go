// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package service

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"strings"
)

const unitFile = "/etc/systemd/system/" + Name + ".service"

// Restart, Stop and Logs are the shell commands that control the service.
const (
	Restart = "sudo systemctl restart " + Name
	Stop    = "sudo systemctl stop " + Name
	Logs    = "journalctl -u " + Name
)

// Text returns the service definition that Install writes.
func Text(s Spec) string { return Unit(s) }

// booted says whether systemd runs here, as sd_booted(3) tells it.
func booted() bool {
	_, err := os.Stat("/run/systemd/system")
	return err == nil
}

// Install writes and enables the unit, and starts or restarts it. If systemd is
// installed but not running, as during an image build, the service starts at the next
// boot and started is false.
func Install(ctx context.Context, s Spec) (started bool, err error) {
	if _, err := exec.LookPath("systemctl"); err != nil {
		return false, fmt.Errorf("this system has no systemd; configure its init system to run: %s %s", s.Program, strings.Join(s.Args, " "))
	}
	if err := write(unitFile, Unit(s)); err != nil {
		return false, err
	}
	if !booted() {
		_, err := runCommand(ctx, "systemctl", "enable", Name)
		return false, err
	}
	for _, args := range [][]string{{"daemon-reload"}, {"enable", Name}, {"restart", Name}} {
		if _, err := runCommand(ctx, "systemctl", args...); err != nil {
			return false, err
		}
	}
	return true, nil
}

// Uninstall stops the service and takes the unit away; ErrAbsent if there is none.
func Uninstall(ctx context.Context) error {
	if _, err := os.Stat(unitFile); errors.Is(err, fs.ErrNotExist) {
		return ErrAbsent
	}
	args := []string{"disable", Name}
	if booted() {
		args = []string{"disable", "--now", Name}
	}
	if _, err := runCommand(ctx, "systemctl", args...); err != nil {
		return err
	}
	if err := os.Remove(unitFile); err != nil || !booted() {
		return err
	}
	_, err := runCommand(ctx, "systemctl", "daemon-reload")
	return err
}

// Query asks systemd.
func Query(ctx context.Context) (State, error) {
	if _, err := os.Stat(unitFile); errors.Is(err, fs.ErrNotExist) {
		return State{}, nil
	}
	s := State{Installed: true}
	if !booted() {
		out, err := runCommand(ctx, "systemctl", "is-enabled", Name)
		s.Boot, s.Detail = err == nil && out == "enabled", "systemd is not running"
		return s, nil
	}
	out, err := runCommand(ctx, "systemctl", "show", Name, "--property=ActiveState,SubState,UnitFileState,Result")
	if err != nil {
		return s, err
	}
	says := map[string]string{}
	for line := range strings.Lines(out) {
		key, value, _ := strings.Cut(strings.TrimSpace(line), "=")
		says[key] = value
	}
	s.Running, s.Boot = says["ActiveState"] == "active", says["UnitFileState"] == "enabled"
	s.Failed = says["ActiveState"] == "failed"
	s.Detail = says["ActiveState"] + " (" + says["SubState"] + ")"
	if r := says["Result"]; r != "" && r != "success" {
		s.Detail += ", " + r
	}
	return s, nil
}

// Tail returns the last lines of the service's log.
func Tail(ctx context.Context) string {
	out, err := runCommand(ctx, "journalctl", "--unit", Name, "--lines", "10", "--output", "cat", "--no-pager")
	if err != nil {
		return ""
	}
	return out
}
