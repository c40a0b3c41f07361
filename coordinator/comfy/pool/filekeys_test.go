// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"fmt"
	"io"
	"net/http"
	"regexp"
	"strings"
	"testing"
	"unicode/utf8"

	"golang.org/x/text/unicode/norm"
	"pgregory.net/rapid"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/farm/blobstore"
	"github.com/distorch/distorch/internal/testing/comfyworker"
)

// unusualParts are names of files and folders that some system refuses or confuses.
func unusualParts() []string {
	return []string{
		"a", "A", "a.png", "A.png", "a.png.", "a.png ", "%date:yyyy-MM-dd%", "1:1", `"*?<>|`, "line\nbreak", "a;b;c", "CON", "nul.png", "com1 .txt",
		"caf\u00e9", "cafe\u0301", "\uffff", "PORTRA~1.PNG", "x" + partial, ".escaped", ".ESCAPED", "100%25", "_", "x [input]",
		strings.Repeat("x", 255), strings.Repeat(":", 250), strings.Repeat("\u732b", 110),
	}
}

// badOnWindows is a second opinion on one element of a path.
var badOnWindows = regexp.MustCompile(`(?i)[\x00-\x1f\\:*?"<>|]|[. ]$|^(con|prn|aux|nul|com\d|lpt\d) *(\.|$)`)

func anyFile() *rapid.Generator[file] {
	return rapid.Custom(func(t *rapid.T) file {
		parts := rapid.SliceOfN(rapid.SampledFrom(unusualParts()), 1, 3).Draw(t, "parts")
		return file{Type: kindInput, Subfolder: strings.Join(parts[:len(parts)-1], "/"), Name: parts[len(parts)-1]}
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
				if part = strings.TrimSuffix(part, "/"); badOnWindows.MatchString(part) || len(part) > 255 || !utf8.ValidString(part) || strings.HasSuffix(part, partial) {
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
		if f, ok := table.load(key); !ok || nameOf(f) != key || table.assign(f) != key {
			t.Errorf("%q is loaded as %q and written to %q", key, f, table.key(f))
		}
	}
	for f, want := range map[file]string{
		{Type: kindOutput, Subfolder: "Portraits", Name: "\u732b 100%_00001_.png"}: "output/Portraits/\u732b 100%_00001_.png",
		{Type: kindOutput, Subfolder: "16:9", Name: "a.png"}:                       "output/.escaped/2ea622ed8905964c_16%3A9%2Fa.png",
	} {
		if got := table.assign(f); got != want {
			t.Errorf("%q has the key %q, want %q", f, got, want)
		}
	}
}

func TestUnusualUploadsSurviveARestart(t *testing.T) {
	folder, err := blobstore.OpenFolder(t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	var files []file
	for _, part := range unusualParts() {
		files = append(files, file{Type: kindInput, Name: part})
	}
	files = append(files, file{Type: kindInput, Subfolder: "a", Name: "a"}, file{Type: kindInput, Subfolder: strings.Repeat("d/", 20) + "d", Name: "a"})
	p := started(t, Config{Blobs: folder})
	for _, f := range files {
		if got := uploaded(t, p, f, false, nameOf(f)); got != f {
			t.Errorf("%q is stored as %q", f, got)
		}
	}
	p = started(t, Config{Blobs: folder})
	for _, f := range files {
		if status, body := viewed(t, p, comfy.View{File: f}); status != http.StatusOK || body != nameOf(f) {
			t.Errorf("%q: %d %q", f, status, body)
		}
	}
}

func TestResultsWithUnusualPrefixesAreStored(t *testing.T) {
	w := scripted(t, comfyworker.Config{})
	p := started(t, Config{}, w)
	long := strings.Repeat(strings.Repeat("x", 240)+"/", 6)
	var results []file
	for i, c := range []struct{ prefix, want string }{
		{"%date:yyyy-MM-dd%/a", "output/%date:yyyy-MM-dd%/a_00001_.png"},
		{`portraits\face`, "output/portraits/face_00001_.png"},
		{`a\b/c`, "output/a/b/c_00001_.png"},
		{"Portraits/Face", "output/Portraits/Face_00001_.png"},
		{long + "a", "/a_00001_.png"},
	} {
		h, _, err := ran(t, p, prompted(t, fmt.Sprint("p", i), strings.Replace(seeded(i), `"golden/a"`, string(quote(c.prefix)), 1)))
		if f := h.image(); err != nil || valid(f) != nil || !strings.HasSuffix(nameOf(f), c.want) {
			t.Errorf("the prefix %.40q gave %q, %v; want %s", c.prefix, f, err, c.want)
		}
		results = append(results, h.image())
	}
	w.Kill()
	for _, f := range results {
		if status, _ := viewed(t, p, comfy.View{File: f}); status != http.StatusOK {
			t.Errorf("%q without its worker: %d", f, status)
		}
	}
}

func TestStorableNames(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		a, b, isWindows := anyFile().Draw(t, "a"), anyFile().Draw(t, "b"), rapid.Bool().Draw(t, "windows")
		x, y := storableName(a, isWindows), storableName(b, isWindows)
		if valid(x) != nil || (a.Name == b.Name) != (x.Name == y.Name) || (a.Subfolder == b.Subfolder) != (x.Subfolder == y.Subfolder) {
			t.Fatalf("%q and %q became %q and %q", a, b, x, y)
		}
		for part := range strings.SplitSeq(nameOf(x), "/") {
			if len(part) > 255 || isWindows && (badOnWindows.MatchString(part) || len(nameOf(x)) > 200) {
				t.Fatalf("the worker cannot store %q", x)
			}
		}
	})
	usual := file{Type: kindInput, Subfolder: "my frames", Name: "\u732b (1).png"}
	if got := storableName(usual, true); got != usual {
		t.Errorf("%q became %q", usual, got)
	}
	if got := storableName(file{Type: kindInput, Name: "12:30.png"}, true); !strings.HasPrefix(got.Name, "12_30") || !strings.HasSuffix(got.Name, ".png") {
		t.Errorf("12:30.png became %q", got.Name)
	}
}

func TestNamesReachTheWorkerUnchanged(t *testing.T) {
	p := started(t, Config{}, scripted(t, comfyworker.Config{}))
	w := p.liveWorkers()[0]
	for _, name := range unusualParts() {
		f := file{Type: kindInput, Name: name}
		if got, err := w.api.upload(t.Context(), "/upload/image", f, true, nil, strings.NewReader(name)); err != nil || got != f {
			t.Fatalf("%q arrived as %q: %v", name, got.Name, err)
		}
		resp, err := w.api.view(t.Context(), f)
		if err != nil {
			t.Fatal(err)
		}
		if content, _ := io.ReadAll(resp.Body); string(content) != name {
			t.Errorf("%q: %d %q", name, resp.StatusCode, content)
		}
		closeBody(resp)
	}
}
