// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"go/ast"
	"io/fs"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// retiredWords are private metaphors, each with the standard term that replaces it.
var retiredWords = map[string]string{
	"anew": "again", "attendance": "presence", "blame": "quarantine", "blamed": "quarantined",
	"convict": "quarantine", "council": "coordinator membership", "deprive": "block downloads",
	"detour": "relay", "dock": "bounce buffer", "estate": "lock file", "forgive": "retry",
	"forgiven": "retried", "herald": "startup progress", "kindred": "identical devices",
	"lapse": "backoff", "mend": "fix", "mended": "fixed", "muster": "barrier", "outcast": "revoked node",
	"painter": "test client", "pardon": "lift the quarantine", "patience": "timeout",
	"performer": "quickstart agent", "reprieve": "recovery probe", "rival": "baseline", "shelf": "cache or buffer",
	"twin": "duplicate identity", "whereabouts": "address", "witness": "indirect probe",
}

var (
	word     = regexp.MustCompile(`[A-Z]?[a-z]+`)
	codeText = regexp.MustCompile("(?s)```.*?```|`[^`\n]*`|\\]\\([^)]*\\)")
)

// retiredIn returns the retired words of a name or a text. Camel case separates words.
func retiredIn(text string) (found []string) {
	for _, w := range word.FindAllString(text, -1) {
		w = strings.ToLower(w)
		for _, singular := range []string{w, strings.TrimSuffix(w, "s"), strings.TrimSuffix(w, "es")} {
			if _, ok := retiredWords[singular]; ok {
				found = append(found, singular)
				break
			}
		}
	}
	return found
}

// TestVocabulary keeps retired words out of file names, unexported identifiers and pages.
// The glossary explains the exported names.
func TestVocabulary(t *testing.T) {
	found := map[string]string{}
	sources(t, func(name string, _ fs.FileInfo) {
		check := func(text string) {
			for _, w := range retiredIn(text) {
				found[path.Dir(name)+" "+w] = name + " (say " + retiredWords[w] + ")"
			}
		}
		switch {
		case strings.Contains(name, "testdata/") || path.Base(name) == "glossary.md":
		case path.Ext(name) == ".md":
			check(codeText.ReplaceAllString(contents(t, name), " "))
		case path.Ext(name) == ".go" && !strings.HasPrefix(name, "proto/"):
			check(path.Base(name))
			if strings.HasSuffix(name, "_test.go") {
				return
			}
			_, f := parse(t, name)
			ast.Inspect(f, func(n ast.Node) bool {
				if id, ok := n.(*ast.Ident); ok && !id.IsExported() {
					check(id.Name)
				}
				return true
			})
		}
	})
	requireOnlyExceptions(t, "vocabulary.txt", found, "use the standard term")
}

// plainFolders are held to stricter rules than TestVocabulary's. Add a folder or a file once it passes.
var plainFolders = []string{
	"agent/device", "agent/diagnose", "agent/examine", "agent/serve",
	"coordinator/comfy/internal/filestore", "coordinator/comfy/pool", "coordinator/numerics",
	"model", "placement",
	"transport", "verify/tokens.go",
}

var (
	vagueComment = regexp.MustCompile(`\b(what|[Ww]ho|[Ww]hoever|[Nn]obody|[Ss]omebody|says whether)\b`)
	vagueName    = regexp.MustCompile(`(?i)^(said|told|heard|most|least|room|figures|giver|living|shelves)$`)
)

// TestPlainFolders keeps vague words out of the comments and unexported names of plainFolders.
func TestPlainFolders(t *testing.T) {
	sources(t, func(name string, _ fs.FileInfo) {
		if path.Ext(name) != ".go" || strings.HasSuffix(name, "_test.go") || !slices.ContainsFunc(plainFolders, func(dir string) bool { return within(name, dir) }) {
			return
		}
		set, f := parse(t, name)
		for _, c := range f.Comments {
			text := strings.ReplaceAll(c.Text(), "what-if", "") // a documented name
			if found := append(retiredIn(text), vagueComment.FindAllString(text, -1)...); len(found) > 0 {
				t.Errorf("%s:%d: the comment has %q; name the thing with its standard term", name, set.Position(c.Pos()).Line, found)
			}
		}
		ast.Inspect(f, func(n ast.Node) bool {
			if id, ok := n.(*ast.Ident); ok && !id.IsExported() && slices.ContainsFunc(word.FindAllString(id.Name, -1), vagueName.MatchString) {
				t.Errorf("%s:%d: rename %s with a standard term", name, set.Position(id.Pos()).Line, id.Name)
			}
			return true
		})
	})
}

func TestRetiredWordsAreFound(t *testing.T) {
	got := retiredIn("askWitnesses shelf_linux.go recommend Docker elapsed rivals")
	if want := []string{"witness", "shelf", "rival"}; !slices.Equal(got, want) {
		t.Errorf("found %q, want %q", got, want)
	}
}

// TestStandardTermsLeadToTheirPackage checks that a search for a standard term finds the comment
// of the package that implements it.
func TestStandardTermsLeadToTheirPackage(t *testing.T) {
	all := packages(t)
	for term, dir := range map[string]string{
		"sequence parallelism": "agent/group",
		"tensor parallelism":   "agent/ranks",
		"all-gather":           "agent/group",
		"step cache":           "agent/internal/stepcache",
		"prefetch":             "agent/offload",
		"quarantine":           "coordinator/internal/health",
		"quorum":               "cmd/internal/ha",
		"backoff":              "internal/base/backoff",
	} {
		i := slices.IndexFunc(all, func(p *goPackage) bool { return p.ImportPath == dir })
		if i < 0 {
			t.Errorf("there is no package %s for %q", dir, term)
		} else if comment := strings.Join(strings.Fields(packageComment(t, all[i])), " "); !strings.Contains(strings.ToLower(comment), term) {
			t.Errorf("the package comment of %s does not say %q", dir, term)
		}
	}
}
