// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"golang.org/x/text/unicode/norm"
	"pgregory.net/rapid"
)

// unusualParts are names of files and folders that some system refuses or confuses.
func unusualParts() []string {
	return []string{
		"a", "A", "a.png", "A.png", "a.png.", "a.png ", "%date:yyyy-MM-dd%", "1:1", `"*?<>|`, "line\nbreak", "a;b;c", "CON", "nul.png", "com1 .txt",
		"caf\u00e9", "cafe\u0301", "\uffff", "PORTRA~1.PNG", "x" + PartialSuffix, ".escaped", ".ESCAPED", "100%25", "_", "x [input]",
		strings.Repeat("x", 255), strings.Repeat(":", 250), strings.Repeat("\u732b", 110),
	}
}

// badOnWindows is a second opinion on one element of a path.
var badOnWindows = regexp.MustCompile(`(?i)[\x00-\x1f\\:*?"<>|]|[. ]$|^(con|prn|aux|nul|com\d|lpt\d) *(\.|$)`)

func anyFile() *rapid.Generator[file] {
	return rapid.Custom(func(t *rapid.T) file {
		parts := rapid.SliceOfN(rapid.SampledFrom(unusualParts()), 1, 3).Draw(t, "parts")
		return file{Type: Input, Subfolder: strings.Join(parts[:len(parts)-1], "/"), Name: parts[len(parts)-1]}
	})
}

func TestKeysAreDistinctOnEverySystem(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		var table, restarted keyTable
		keys := map[file]string{}
		for _, f := range rapid.SliceOfN(anyFile(), 1, 40).Draw(t, "files") {
			before, isStored := keys[f]
			if isStored && rapid.Bool().Draw(t, "delete") {
				table.forget(f)
				delete(keys, f)
			} else if keys[f] = table.assign(f); isStored && keys[f] != before {
				t.Fatalf("%q moved from %q to %q", f, before, keys[f])
			}
		}
		spellings := map[string]string{}
		for f, key := range keys {
			if got, ok := restarted.load(key); !ok || got != f {
				t.Fatalf("%q is listed as %q, want %q", key, got, f)
			}
			prefix := ""
			for part := range strings.SplitAfterSeq(key, "/") {
				prefix += part
				if part = strings.TrimSuffix(part, "/"); badOnWindows.MatchString(part) || len(part) > 255 || !utf8.ValidString(part) || strings.HasSuffix(part, PartialSuffix) {
					t.Fatalf("the key %q is not portable", key)
				}
				folded := strings.ToLower(norm.NFC.String(strings.TrimSuffix(prefix, "/")))
				if other, ok := spellings[folded]; ok && other != prefix {
					t.Fatalf("%q and %q are one path on Windows or macOS", other, prefix)
				}
				spellings[folded] = prefix
			}
		}
		for f, key := range keys {
			if table.key(f) != key || restarted.key(f) != key {
				t.Fatalf("%q was written to %q, but is read from %q, and after a restart from %q", f, key, table.key(f), restarted.key(f))
			}
		}
		for f := range keys {
			table.forget(f)
		}
		if len(table.paths)+len(table.others) != 0 {
			t.Fatalf("the empty table holds %v and %v", table.paths, table.others)
		}
	})
}

func TestKeysOfEarlierReleasesStay(t *testing.T) {
	var table keyTable
	keys := []string{"output/golden/ComfyUI_00001_.png", "input/cat.png", "input/Cat.png", "input/CON.png", "input/dot./a", "input/100%25", "input/.escaped/0_a"}
	for _, key := range keys {
		if f, ok := table.load(key); !ok || PathOf(f) != key || table.assign(f) != key {
			t.Errorf("%q is loaded as %q and written to %q", key, f, table.key(f))
		}
	}
	for f, want := range map[file]string{
		{Type: Output, Subfolder: "Portraits", Name: "\u732b 100%_00001_.png"}: "output/Portraits/\u732b 100%_00001_.png",
		{Type: Output, Subfolder: "16:9", Name: "a.png"}:                       "output/.escaped/2ea622ed8905964c_16%3A9%2Fa.png",
	} {
		if got := table.assign(f); got != want {
			t.Errorf("%q has the key %q, want %q", f, got, want)
		}
	}
}

func TestStorableNames(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b, isWindows := anyFile().Draw(t, "a"), anyFile().Draw(t, "b"), rapid.Bool().Draw(t, "windows")
		x, y := StorableName(a, isWindows), StorableName(b, isWindows)
		if x.Check() != nil || (a.Name == b.Name) != (x.Name == y.Name) || (a.Subfolder == b.Subfolder) != (x.Subfolder == y.Subfolder) {
			t.Fatalf("%q and %q became %q and %q", a, b, x, y)
		}
		for part := range strings.SplitSeq(PathOf(x), "/") {
			if len(part) > 255 || isWindows && (badOnWindows.MatchString(part) || len(PathOf(x)) > 200) {
				t.Fatalf("the worker cannot store %q", x)
			}
		}
	})
	usual := file{Type: Input, Subfolder: "my frames", Name: "\u732b (1).png"}
	if got := StorableName(usual, true); got != usual {
		t.Errorf("%q became %q", usual, got)
	}
	if got := StorableName(file{Type: Input, Name: "12:30.png"}, true); !strings.HasPrefix(got.Name, "12_30") || !strings.HasSuffix(got.Name, ".png") {
		t.Errorf("12:30.png became %q", got.Name)
	}
}
