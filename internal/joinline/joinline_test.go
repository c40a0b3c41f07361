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
	if all := Systems("TOKEN", "dev"); all[len(all)-1].ID == "docker" || all[0].Install != installFromSource {
		t.Error("a development build names an image or an install script that does not exist")
	}
}
