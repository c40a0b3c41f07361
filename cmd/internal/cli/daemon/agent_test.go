// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package daemon

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"golang.org/x/text/encoding/unicode"
)

// TestTokenFiles: a token as Notepad and PowerShell save it is the same token.
func TestTokenFiles(t *testing.T) {
	const token = "distorch-join-1.eyJhIjpbXX0"
	wide := func(order unicode.Endianness) string {
		text, err := unicode.UTF16(order, unicode.UseBOM).NewEncoder().String(token + "\r\n")
		if err != nil {
			t.Fatal(err)
		}
		return text
	}
	for name, text := range map[string]string{
		"plain": token, "with a mark": "\ufeff" + token + "\r\n", "UTF-16": wide(unicode.LittleEndian), "UTF-16 BE": wide(unicode.BigEndian),
	} {
		file := filepath.Join(t.TempDir(), "token.txt")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		for _, from := range []string{file, "-"} {
			if got, err := readToken(strings.NewReader(text), "", from); err != nil || got != token {
				t.Errorf("%s, from %s: %q, %v", name, from, got, err)
			}
		}
	}
}
