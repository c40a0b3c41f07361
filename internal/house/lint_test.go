// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"encoding/json"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

const javaScriptExemptions = "tools/lint/javascript-exempt.txt"

// exemptionCounts has the length of each list of files that are older than their linter. Never raise a number.
var exemptionCounts = map[string]int{
	"tools/lint/python-exempt.txt": 80,
	javaScriptExemptions:           10,
}

func TestLintExemptionsOnlyShrink(t *testing.T) {
	for list, count := range exemptionCounts {
		files := strings.Fields(contents(t, list))
		if len(files) > count {
			t.Errorf("%s has grown to %d files; make the new file pass make lint instead", list, len(files))
		} else if len(files) < count {
			t.Errorf("%s has shrunk; lower its number in exemptionCounts to %d", list, len(files))
		}
		for _, file := range files {
			if _, err := os.Stat(filepath.Join(root, file)); err != nil {
				t.Errorf("stale exemption: delete %s from %s", file, list)
			}
		}
	}
}

// TestBiomeSkipsOnlyExemptFiles compares the list with biome.json, which cannot read it.
// The patterns that begin with "!!" name generated and third-party files.
func TestBiomeSkipsOnlyExemptFiles(t *testing.T) {
	var config struct{ Files struct{ Includes []string } }
	readJSON(t, "biome.json", &config)
	var skipped []string
	for _, pattern := range config.Files.Includes {
		if file, ok := strings.CutPrefix(pattern, "!"); ok && !strings.HasPrefix(file, "!") {
			skipped = append(skipped, file)
		}
	}
	if exempt := strings.Fields(contents(t, javaScriptExemptions)); !slices.Equal(skipped, exempt) {
		t.Errorf("biome.json skips %q; make it skip exactly the files of %s", skipped, javaScriptExemptions)
	}
}

// TestTypeCheckSkipsOnlyExemptFiles allows tsc to skip folders, which hold tests or have their own tsconfig.json.
func TestTypeCheckSkipsOnlyExemptFiles(t *testing.T) {
	const folder = "comfyui/tests/types"
	var config struct{ Exclude []string }
	readJSON(t, folder+"/tsconfig.json", &config)
	exempt := strings.Fields(contents(t, javaScriptExemptions))
	for _, pattern := range config.Exclude {
		if file := path.Join(folder, pattern); path.Ext(file) != "" && !slices.Contains(exempt, file) {
			t.Errorf("%s/tsconfig.json skips %s, which is not in %s; add types to it instead", folder, file, javaScriptExemptions)
		}
	}
}

func readJSON(t *testing.T, name string, value any) {
	t.Helper()
	if err := json.Unmarshal([]byte(contents(t, name)), value); err != nil {
		t.Fatalf("%s: %v", name, err)
	}
}
