// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package joinline

import (
	"strings"
	"testing"
)

func TestPublishedBuild(t *testing.T) {
	downloadURL, registry = "https://example.com/files", "registry.example.com/ai"
	t.Cleanup(func() { downloadURL, registry = "", "" })
	want := map[string]string{
		"windows": "irm https://example.com/files/install.ps1 ",
		"linux":   " https://example.com/files/install.sh ",
		"macos":   " https://example.com/files/install.sh ",
		"docker":  " registry.example.com/ai/distorch:0.2.0_abc ",
	}
	for _, s := range checkSystems(t, "0.2.0+abc", want) {
		if s.Prepare != "" {
			t.Errorf("%s needs no archive, but says: %s", s.ID, s.Prepare)
		}
	}
}

func TestDefaultBuildDownloadsNothing(t *testing.T) {
	want := map[string]string{"windows": "distorch-windows-amd64.zip", "linux": "distorch-linux-amd64.tar.gz", "macos": "distorch-darwin-arm64.tar.gz"}
	for _, s := range checkSystems(t, "0.2.0", want) {
		if !strings.Contains(s.Prepare, want[s.ID]) || strings.Contains(s.Install, "://") {
			t.Errorf("%s does not install from a copied archive: %+v", s.ID, s)
		}
	}
}

// checkSystems returns the systems of a version. want has a part of each system's commands, by id.
func checkSystems(t *testing.T, version string, want map[string]string) []System {
	t.Helper()
	all := Systems("TOKEN", version)
	if len(all) != len(want) {
		t.Errorf("want %d systems: %+v", len(want), all)
	}
	for _, s := range all {
		before, command, _ := strings.Cut(s.Join, " | ")
		if !strings.HasSuffix(before, "'TOKEN'") || !strings.HasSuffix(command, " agent --join-file -") || strings.Contains(command, "TOKEN") {
			t.Errorf("%s does not pass the token on standard input: %s", s.ID, s.Join)
		}
		if !strings.Contains(s.Install+s.Join, want[s.ID]) {
			t.Errorf("the commands lack %q: %+v", want[s.ID], s)
		}
	}
	return all
}
