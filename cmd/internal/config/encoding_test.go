// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"
)

func TestSettingsLoadAsWindowsEditorsSaveThem(t *testing.T) {
	for name, text := range map[string]string{
		"c.yaml": "agent:\r\n  name: den\r\n",
		"c.toml": "[agent]\r\nname = 'den'\r\n",
		"c.json": "{\"agent\": {\"name\": \"den\"}}\r\n",
	} {
		utf16, err := unicode.UTF16(unicode.LittleEndian, unicode.UseBOM).NewEncoder().String(text)
		if err != nil {
			t.Fatal(err)
		}
		files := map[string]string{"a byte-order mark": "\ufeff" + text, "UTF-16": utf16}
		if name != "c.json" {
			files["a legacy code page in a comment"] = "# f\xfcr das B\xfcro\r\n" + text
		}
		for encoding, content := range files {
			if c, err := Load(nil, write(t, name, content)); err != nil || c.Agent.Name != "den" {
				t.Errorf("%s with %s does not load: %v", name, encoding, err)
			}
		}
	}
}

func TestLegacyCodePageInAValueIsRefusedWithItsLine(t *testing.T) {
	_, err := Load(nil, write(t, "c.yaml", "agent:\n  name: b\xfcro\n"))
	if err == nil || !strings.Contains(err.Error(), "c.yaml:2: ") || !strings.Contains(err.Error(), "save it as UTF-8") {
		t.Errorf("got the error %v, want the line and the fix", err)
	}
}
