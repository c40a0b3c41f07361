// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package autostart

import (
	"errors"
	"fmt"

	"golang.org/x/sys/windows"
	"golang.org/x/sys/windows/registry"
)

const (
	runKey = `Software\Microsoft\Windows\CurrentVersion\Run`
	// approvedKey holds the switches of Startup apps in Windows' settings. An odd first byte means off.
	approvedKey = `Software\Microsoft\Windows\CurrentVersion\Explorer\StartupApproved\Run`
)

// valueName is a variable so that tests do not change the developer's own entry.
var valueName = "distorch"

// Location returns the registry value of the login entry.
func Location() string { return `HKEY_CURRENT_USER\` + runKey + `\` + valueName }

// IsEnabled reports whether the login entry exists and is not turned off.
func IsEnabled() bool {
	approval := readValue(approvedKey)
	return len(readValue(runKey)) > 0 && (len(approval) == 0 || approval[0]%2 == 0)
}

// Enable creates or replaces the login entry. program is an absolute path.
func Enable(program string, args ...string) error {
	key, _, err := registry.CreateKey(registry.CURRENT_USER, runKey, registry.SET_VALUE)
	if err == nil {
		command := windows.ComposeCommandLine(append([]string{program}, args...))
		err = errors.Join(key.SetStringValue(valueName, command), key.Close(), deleteValue(approvedKey))
	}
	if err != nil {
		return fmt.Errorf("cannot create the login entry %s: %w. Check whether a virus scanner blocks it", Location(), err)
	}
	return nil
}

// Disable deletes the login entry, if it exists. A running distorch keeps running.
func Disable() error {
	if err := errors.Join(deleteValue(runKey), deleteValue(approvedKey)); err != nil {
		return fmt.Errorf("cannot delete the login entry %s: %w. Turn distorch off in Settings, Apps, Startup", Location(), err)
	}
	return nil
}

// MinimiseConsole minimises the console that Windows opens for a login entry. Closing it still stops distorch.
func MinimiseConsole() {
	if window, _, _ := windows.NewLazySystemDLL("kernel32.dll").NewProc("GetConsoleWindow").Call(); window != 0 {
		_, _, _ = windows.NewLazySystemDLL("user32.dll").NewProc("ShowWindow").Call(window, windows.SW_MINIMIZE) // a visible console is harmless
	}
}

// readValue returns the raw bytes of distorch's value in a key, or nil if it cannot be read.
func readValue(path string) []byte {
	key, err := registry.OpenKey(registry.CURRENT_USER, path, registry.QUERY_VALUE)
	if err != nil {
		return nil
	}
	defer key.Close()
	value := make([]byte, 4096)
	n, _, err := key.GetValue(valueName, value)
	if err != nil {
		return nil
	}
	return value[:n]
}

func deleteValue(path string) error {
	key, err := registry.OpenKey(registry.CURRENT_USER, path, registry.SET_VALUE)
	if err == nil {
		defer key.Close()
		err = key.DeleteValue(valueName)
	}
	if errors.Is(err, registry.ErrNotExist) {
		return nil
	}
	return err
}
