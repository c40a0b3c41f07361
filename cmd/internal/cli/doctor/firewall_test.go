// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package doctor

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"

	"github.com/distorch/distorch/internal/base/firewall"
)

func TestAllowProgram(t *testing.T) {
	for _, tc := range []struct {
		isElevated, mayPrompt bool
		failure               error
		script, want          string
	}{
		{true, true, nil, "-Profile Private -RemoteAddress LocalSubnet", "profile is Public"},
		{false, true, nil, "'firewall allow --no-prompt' -Verb RunAs", "profile is Public"},
		{false, true, errors.New("exit status 1"), "RunAs", "cancelled or failed"},
		{false, false, nil, "", "only an administrator"},
	} {
		var scripts, out strings.Builder
		f := firewall.Firewall{Program: `C:\O'Neil\distorch.exe`, IsElevated: tc.isElevated, Run: func(_ context.Context, script string) ([]byte, error) {
			scripts.WriteString(script)
			return []byte(`{"networks": [{"name": "Home", "profile": 4, "enabled": true}], "rules": [{"profiles": 2}]}`), tc.failure
		}}
		err := allowProgram(t.Context(), &out, f, tc.mayPrompt)
		if got := fmt.Sprint(out.String(), err); !strings.Contains(got, tc.want) || err != nil && out.Len() > 0 {
			t.Errorf("%+v: %s", tc, got)
		}
		if s := scripts.String(); !strings.Contains(s, tc.script) || tc.script == "" && s != "" || strings.Contains(s, "Neil") || strings.Contains(s, `"`) {
			t.Errorf("%+v ran %s", tc, s)
		}
	}
}

func TestRemoveRules(t *testing.T) {
	for isElevated, want := range map[bool]string{true: "Remove-NetFirewallRule", false: "'firewall remove --no-prompt' -Verb RunAs"} {
		var ran string
		f := firewall.Firewall{IsElevated: isElevated, Run: func(_ context.Context, script string) ([]byte, error) {
			ran = script
			return nil, nil
		}}
		if err := f.Remove(t.Context(), true); err != nil || !strings.Contains(ran, want) || strings.Contains(ran, "New-Net") {
			t.Errorf("elevated %v: ran %s: %v", isElevated, ran, err)
		}
	}
}
