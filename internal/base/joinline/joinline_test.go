// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package joinline

import (
	"strings"
	"testing"
)

func TestSystems(t *testing.T) {
	for _, s := range Systems("TOKEN", "v0.2.0") {
		before, command, _ := strings.Cut(s.Join, " | ")
		if !strings.HasSuffix(before, "'TOKEN'") || !strings.HasSuffix(command, " agent --join-file -") || strings.Contains(command, "TOKEN") {
			t.Errorf("%s does not pass the token on standard input: %s", s.ID, s.Join)
		}
	}
	if all := Systems("TOKEN", "v0.2.0"); !strings.Contains(all[len(all)-1].Join, image+":0.2.0 ") {
		t.Errorf("a release has no command with its image: %v", all)
	}
	if all := Systems("TOKEN", "dev"); all[len(all)-1].ID == "docker" || all[0].Install != installFromSource+"main" {
		t.Error("a development build names an image or an install script that does not exist")
	}
}

func TestSourceBuildInstallsItsCommit(t *testing.T) {
	for version, isDirty := range map[string]bool{"0.2.0+7622bbe2c9f3": false, "0.2.0+7622bbe2c9f3.dirty": true} {
		for _, s := range Systems("TOKEN", version) {
			if !strings.HasSuffix(s.Install, "/distorch@7622bbe2c9f3") || strings.Contains(s.Note, "uncommitted") != isDirty {
				t.Errorf("%s on %s: %s; %s", version, s.ID, s.Install, s.Note)
			}
		}
	}
}
