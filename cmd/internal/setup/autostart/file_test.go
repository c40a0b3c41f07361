// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

//go:build !windows

package autostart

import (
	"encoding/xml"
	"os"
	"slices"
	"strings"
	"testing"
)

func isolateEntry(t *testing.T) {
	t.Setenv("HOME", t.TempDir())
	t.Setenv("XDG_CONFIG_HOME", "")
}

func turnOffInSettings() error {
	return os.WriteFile(Location(), []byte("[Desktop Entry]\nHidden=true\n"), 0o644)
}

func TestEntriesEscapeTheCommand(t *testing.T) {
	command := []string{`/a b/"$%\<&` + "\n", "setup"}
	if got := formatDesktopEntry(command); !strings.HasSuffix(got, `Exec="/a b/\\"\\$%%\\\\<&\n" "setup"`+"\n") {
		t.Errorf("desktop entry:\n%s", got)
	}
	var plist struct {
		Command []string `xml:"dict>array>string"`
	}
	if err := xml.Unmarshal([]byte(formatLaunchAgent(command)), &plist); err != nil || !slices.Equal(plist.Command, command) {
		t.Errorf("launch agent: %q, %v", plist.Command, err)
	}
}

func TestEnableWithoutHome(t *testing.T) {
	isolateEntry(t)
	t.Setenv("HOME", "")
	if err := Enable("/distorch"); err == nil || !strings.Contains(err.Error(), "set HOME") {
		t.Errorf("got %v", err)
	}
}
