// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package autostart

import (
	"errors"
	"fmt"
	"html"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"strings"

	"github.com/distorch/distorch/internal/base/wholefile"
)

const launchAgentLabel = "local.distorch.setup"

// turnedOff matches the lines with which a desktop's own settings disable an autostart file.
var turnedOff = regexp.MustCompile(`(?m)^(Hidden=true|X-GNOME-Autostart-enabled=false)$`)

// Location returns the path of the login entry, or "" if the user has no home directory.
func Location() string {
	dir, err := os.UserConfigDir()
	switch {
	case err != nil:
		return ""
	case runtime.GOOS == "darwin": // dir is ~/Library/Application Support
		return filepath.Join(filepath.Dir(dir), "LaunchAgents", launchAgentLabel+".plist")
	}
	return filepath.Join(dir, "autostart", "distorch.desktop")
}

// IsEnabled reports whether the login entry exists and is not turned off.
func IsEnabled() bool {
	entry, err := os.ReadFile(Location())
	return err == nil && !turnedOff.Match(entry)
}

// Enable creates or replaces the login entry. program is an absolute path.
func Enable(program string, args ...string) error {
	path := Location()
	if path == "" {
		return errors.New("cannot start at login without a home directory: set HOME")
	}
	format := formatDesktopEntry
	if runtime.GOOS == "darwin" {
		format = formatLaunchAgent
	}
	err := os.MkdirAll(filepath.Dir(path), 0o700)
	if err == nil {
		err = wholefile.Bytes(path, 0o644, []byte(format(append([]string{program}, args...))))
	}
	if err != nil {
		return fmt.Errorf("cannot create the login entry: %w. Make %s a writable folder", err, filepath.Dir(path))
	}
	return nil
}

// Disable deletes the login entry, if it exists. A running distorch keeps running.
func Disable() error {
	if err := os.Remove(Location()); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return fmt.Errorf("cannot delete the login entry: %w. Delete that file yourself", err)
	}
	return nil
}

// MinimiseConsole does nothing, because only Windows opens a console for a login entry.
func MinimiseConsole() {}

// formatDesktopEntry returns an XDG autostart file. Desktops unescape Exec twice: first as a string
// value, then as a command line.
func formatDesktopEntry(command []string) string {
	escape := strings.NewReplacer(`\`, `\\\\`, `"`, `\\"`, "`", "\\\\`", "$", `\\$`, "%", "%%", "\n", `\n`, "\r", `\r`)
	var words []string
	for _, word := range command {
		words = append(words, `"`+escape.Replace(word)+`"`)
	}
	return "[Desktop Entry]\nType=Application\nName=distorch\nComment=Shares this GPU with your other PCs\nExec=" + strings.Join(words, " ") + "\n"
}

// formatLaunchAgent returns a launchd property list. Without ProcessType, launchd would throttle the job.
func formatLaunchAgent(command []string) string {
	var words strings.Builder
	for _, word := range command {
		fmt.Fprintf(&words, "<string>%s</string>", html.EscapeString(word))
	}
	return fmt.Sprintf(`<?xml version="1.0" encoding="UTF-8"?>
<plist version="1.0"><dict>
<key>Label</key><string>%s</string>
<key>ProgramArguments</key><array>%s</array>
<key>ProcessType</key><string>Interactive</string>
<key>RunAtLoad</key><true/>
</dict></plist>
`, launchAgentLabel, words.String())
}
