// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package naming resolves a model name to a checkpoint. A name is the file's name on any node, with or without
// its extension and folders.
//
// The agent, the coordinator and the commands import it. It is pure, and must not import the store, proto or
// anything that reads files.
package naming

import (
	"cmp"
	"fmt"
	"path"
	"slices"
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/unicode/norm"

	"github.com/distorch/distorch/model/checkpoint"
)

// BuiltInDemo is the file name of the demo checkpoint that is embedded in the program. Agents offer it from the
// first request for this name on.
const BuiltInDemo = "distorch_demo.safetensors"

// Model is a checkpoint that can be named.
type Model struct {
	ID    string
	Name  string   // file name when it was first seen
	Paths []string // of its files on the nodes; empty if no node has it now
}

// Printable returns a file's name or path as records, tables and commands show it. Invalid UTF-8 and control
// characters are percent-encoded, as in %E8.
func Printable(s string) string {
	bad := func(r rune) bool { return unicode.IsControl(r) || unicode.Is(unicode.Bidi_Control, r) }
	if utf8.ValidString(s) && strings.IndexFunc(s, bad) < 0 {
		return s
	}
	var b strings.Builder
	for len(s) > 0 {
		r, n := utf8.DecodeRuneInString(s)
		if r == utf8.RuneError && n == 1 || bad(r) {
			for _, c := range []byte(s[:n]) {
				fmt.Fprintf(&b, "%%%02X", c)
			}
		} else {
			b.WriteString(s[:n])
		}
		s = s[n:]
	}
	return b.String()
}

// split splits a path with either kind of slash into its folders and its file name.
func split(p string) (folders []string, file string) {
	all := strings.FieldsFunc(p, func(r rune) bool { return r == '/' || r == '\\' })
	if len(all) == 0 {
		return nil, ""
	}
	return all[:len(all)-1], all[len(all)-1]
}

// Base returns the file name of a path with either kind of slash.
func Base(p string) string {
	_, file := split(p)
	return file
}

// Normal returns a relative path of any system with slashes, in Unicode form NFC.
func Normal(p string) string { return norm.NFC.String(strings.ReplaceAll(p, `\`, "/")) }

// Key returns a checkpoint's path or name without folders and ending, in Unicode form NFC.
// Files with equal keys compete for one name.
func Key(ref string) string { return checkpoint.Stem(norm.NFC.String(Base(ref))) }

// Match returns how well ref names the file at a path. The score is 0 if the names or the folders
// differ. It is higher with the file's extension, and highest with its folders. It is lowest if the
// path is too short to confirm the folders of ref.
func Match(file, ref string) int {
	folders, name := split(norm.NFC.String(file)) // macOS writes accents as characters of their own
	asked, want := split(norm.NFC.String(ref))
	bare := strings.TrimSuffix(name, path.Ext(name)) // for example, a.safetensors for a.safetensors.part
	score := 0
	switch {
	case want == "":
		return 0
	case want == name:
		score = 2
	case want == checkpoint.Stem(name), want == bare, checkpoint.IsCheckpointName(bare) && want == checkpoint.Stem(bare):
		score = 1
	default:
		return 0
	}
	switch n := len(folders) - len(asked); {
	case len(asked) == 0:
		return score + 2
	case n >= 0 && slices.Equal(folders[n:], asked):
		return score + 4
	case n < 0 && slices.Equal(folders, asked[-n:]):
		return score
	}
	return 0
}

// Find returns the model whose id is ref, or else the models that match ref best. Among equal matches it prefers
// those that a node has.
func Find(all []Model, ref string) []Model {
	best := 0
	var found []Model
	for _, m := range all {
		if m.ID == ref {
			return []Model{m}
		}
		score := 0
		if len(m.Paths) == 0 || Base(ref) == ref { // Otherwise the paths decide, because Name may lack folders.
			score = Match(m.Name, ref)
		}
		for _, p := range m.Paths {
			score = max(score, Match(p, ref))
		}
		switch {
		case score == 0 || score < best:
		case score > best:
			best, found = score, []Model{m}
		default:
			found = append(found, m)
		}
	}
	gone := func(m Model) bool { return len(m.Paths) == 0 }
	if slices.ContainsFunc(found, func(m Model) bool { return !gone(m) }) {
		found = slices.DeleteFunc(found, gone)
	}
	slices.SortFunc(found, func(a, b Model) int { return cmp.Compare(a.ID, b.ID) })
	return found
}

// Names returns the display name of each model, by id. That is its file name, with as many folders as are needed
// to distinguish files of the same name.
func Names(all []Model) map[string]string {
	out := make(map[string]string, len(all))
	same := map[string][]string{} // paths by file name
	of := map[string]string{}     // id by path
	for _, m := range all {
		at := m.Name
		if len(m.Paths) > 0 {
			sorted := slices.Sorted(slices.Values(m.Paths))
			at = sorted[0]
			if i := slices.IndexFunc(sorted, func(p string) bool { return Base(p) == Base(m.Name) }); i >= 0 {
				at = sorted[i]
			}
			name := Base(at)
			if of[at] == "" { // otherwise two nodes have different content at this path, and only the ids differ
				same[name], of[at] = append(same[name], at), m.ID
			}
		}
		out[m.ID] = Base(at)
	}
	for name, paths := range same {
		if len(paths) > 1 {
			for p, short := range apart(name, paths) {
				out[of[p]] = short
			}
		}
	}
	return out
}

// Disambiguate returns advice on how to name each of the models that ref matches. It lists longer forms
// of ref, or ids if no path is unique. An empty ref matches every path.
func Disambiguate(all, found []Model, ref string) string {
	var names, ids []string
	for _, m := range found {
		names, ids = append(names, uniqueName(all, m, ref)), append(ids, m.ID)
	}
	slices.Sort(names)
	list := strings.Join(names, ", ")
	switch {
	case slices.Contains(names, ""):
		return "name one by its id: " + strings.Join(ids, ", ")
	case strings.Contains(list, "/"):
		return "name one with its folder: " + list
	}
	return "name one with its extension: " + list
}

// uniqueName returns the shortest end of a path that finds only m, or "". It considers the paths that ref matches.
func uniqueName(all []Model, m Model, ref string) string {
	for _, p := range slices.Sorted(slices.Values(m.Paths)) {
		if ref != "" && Match(p, ref) == 0 {
			continue
		}
		folders, file := split(p)
		for i := len(folders); i >= 0; i-- {
			name := path.Join(path.Join(folders[i:]...), file)
			if found := Find(all, name); len(found) == 1 && found[0].ID == m.ID {
				return name
			}
		}
	}
	return ""
}

// apart returns the shortest unique suffix of each of several paths with the same file name. It returns the bare
// name for a path without one.
func apart(name string, paths []string) map[string]string {
	out := map[string]string{}
	for n := 1; len(paths) > 0; n++ {
		same := map[string][]string{}
		for _, p := range paths {
			folders, _ := split(p)
			if out[p] = name; len(folders) >= n {
				short := strings.Join(folders[len(folders)-n:], "/") + "/" + name
				same[short] = append(same[short], p)
			}
		}
		paths = nil
		for short, those := range same {
			if len(those) == 1 {
				out[those[0]] = short
			} else {
				paths = append(paths, those...)
			}
		}
	}
	return out
}
