// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package firewall

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"time"

	"golang.org/x/sys/windows"
)

// Open returns the firewall for the running program.
func Open() (Firewall, error) {
	program, err := os.Executable()
	if err != nil {
		return Firewall{}, fmt.Errorf("find this program's file: %w", err)
	}
	return OpenFor(program)
}

// OpenFor returns the firewall for a copy of distorch.
func OpenFor(program string) (Firewall, error) {
	program, err := filepath.EvalSymlinks(program) // rules match the link's target
	if err != nil {
		return Firewall{}, fmt.Errorf("find this program's file: %w", err)
	}
	system, err := windows.GetSystemDirectory() // an elevated process must not search the user's PATH
	if err != nil {
		return Firewall{}, fmt.Errorf("find PowerShell: %w", err)
	}
	home := filepath.Join(system, "WindowsPowerShell", "v1.0")
	run := func(ctx context.Context, script string) ([]byte, error) {
		var stderr strings.Builder
		cmd := exec.CommandContext(ctx, filepath.Join(home, "powershell.exe"), "-NoProfile", "-NonInteractive", "-Command", script)
		cmd.Env = append(os.Environ(), "FIREWALL_PROGRAM="+program, "PSModulePath="+filepath.Join(home, "Modules"))
		cmd.Stderr, cmd.WaitDelay = &stderr, time.Second
		out, err := cmd.Output()
		if line, _, _ := strings.Cut(stderr.String(), "\n"); err != nil && line != "" {
			err = fmt.Errorf("%w: %s", err, strings.TrimSpace(line))
		}
		return out, err
	}
	return Firewall{Program: program, IsElevated: windows.GetCurrentProcessToken().IsElevated(), Run: run}, nil
}
