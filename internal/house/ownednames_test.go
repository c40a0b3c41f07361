// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"io/fs"
	"regexp"
	"strings"
	"testing"
)

// unownedName matches links and commands with a public name that a stranger could register. The Go
// module path alone is only an identifier.
var unownedName = regexp.MustCompile(`(?i)` + strings.Join([]string{
	`(://|@)[\w.]*github(usercontent)?\.com[/:](repos/)?distorch\b`,
	`github\.com/distorch/\S*@|\b(go (get|install)|clone) [^\n]*\bdistorch/distorch\b`,
	`\b(ghcr|docker|quay)\.io/distorch\b|\b(image:|pull) distorch/`,
	`://([\w-]+\.)*distorch\.(ai|app|com|dev|io|net|org|sh|github\.io)\b`,
	`\b(pip[3x]?|tool|conda|npm|brew|winget|apt|apt-get|dnf|node) (registry-)?install (-\S+ )*(comfyui-)?distorch\b`,
	`PublisherId *=|"(cnr|aux)_id": *"(comfyui-)?distorch`,
}, "|"))

// schemaID is a released identifier in the form of a URL. Nothing fetches it.
const schemaID = `"$id": "https://` + module + `/docs/schema/plan.schema.json"`

func TestNoUnownedNames(t *testing.T) {
	sources(t, func(name string, _ fs.FileInfo) {
		text := contents(t, name)
		if name == "internal/house/ownednames_test.go" || strings.ContainsRune(text, 0) {
			return
		}
		for line := range strings.Lines(text) {
			isImport := strings.HasPrefix(line, "\t\""+module+"/") && !strings.ContainsAny(line, "@: ")
			isCandidate := !isImport && strings.Contains(line, "distorch") || strings.Contains(line, "PublisherId")
			if isCandidate && !strings.Contains(line, schemaID) && unownedName.MatchString(line) {
				t.Errorf("%s: the project does not own the name in %q; refer to the clone or to an archive of `make dist`", name, unownedName.FindString(line))
			}
		}
	})
}

func TestUnownedNamesAreFound(t *testing.T) {
	for line, want := range map[string]bool{
		"https://" + module + "/releases":  true,
		"git@github.com:distorch/distorch": true,
		module + "/cmd/distorch@main":      true,
		"go get " + module:                 true,
		"registry: ghcr.io/distorch":       true,
		"curl https://get.distorch.dev":    true,
		"pip install -U distorch":          true,
		"comfy node install distorch":      true,
		`PublisherId = "distorch"`:         true,
		`import "` + module + `/store"`:    false,
		"go install ./cmd/distorch":        false,
		"apt install ./distorch.deb":       false,
		"https://distorch.example.com":     false,
	} {
		if unownedName.MatchString(line) != want {
			t.Errorf("%q: want a match: %v", line, want)
		}
	}
}

// ComfyUI-Manager installs a pack's requirements without asking, so only a release may name the wheel.
func TestNoWheelIsNamed(t *testing.T) {
	for name, line := range map[string]string{"Makefile": "\nWHEEL_NAME :=\n", "comfyui/pyproject.toml": "\ndependencies = []"} {
		if !strings.Contains(contents(t, name), line) {
			t.Errorf("%s lacks %q; name the wheel only on make's command line", name, line)
		}
	}
	sources(t, func(name string, _ fs.FileInfo) {
		if name == "requirements.txt" || name == "comfyui/requirements.txt" {
			t.Errorf("delete %s; `make dist` writes that file into the Registry's pack", name)
		}
	})
}

// The linker silently ignores -X for a variable that does not exist.
func TestDownloadLocationsReachTheProgram(t *testing.T) {
	for name, parts := range map[string][]string{
		"Makefile":                           {"\nDOWNLOAD_URL :=\n", "\nREGISTRY :=\n", "/internal/base/joinline.$1=", "location,downloadURL,", "location,registry,"},
		"internal/base/joinline/joinline.go": {"\nvar downloadURL, registry string\n"},
	} {
		for _, part := range parts {
			if !strings.Contains(contents(t, name), part) {
				t.Errorf("%s lacks %q; the Makefile must set joinline's variables, and leave them empty by default", name, part)
			}
		}
	}
}
