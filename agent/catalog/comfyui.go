// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"

	"github.com/distorch/distorch/agent/internal/smallfile"
	"github.com/distorch/distorch/internal/base/comfyfolders"
	"github.com/distorch/distorch/internal/base/home"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// Folder is one to look through.
type Folder struct {
	Path     string
	From     string // who names it; "" for models.dirs
	Optional bool   // ComfyUI passes over folders that are not there
	Kind     string // ComfyUI's kind of its files, such as vae; empty if it may hold any kind

	rank int32 // position in ComfyUI's search order; negative for the folders of sections with is_default
}

const (
	comfyKey  = "models.comfyui"
	copiesKey = "models.cache"
	// pathFilesKey is the setting of Folders.PathFiles.
	pathFilesKey = "models.path_files"
	// fetchedKey is that of a folder that comes with the first model.
	fetchedKey = "models.fetched"
	// builtInKey labels Folders.BuiltIn, which is below the data directory.
	builtInKey = "data_dir"
	// extraPaths is the file in which ComfyUI has further folders.
	extraPaths = "extra_model_paths.yaml"
	maxExtra   = 1 << 20
)

// list is all folders in the order in which they are looked through.
func (f Folders) list() ([]Folder, error) {
	out, err := f.named()
	if f.ComfyUIFound {
		err = nil
	}
	if f.Copies != "" {
		out = append(out, Folder{Path: f.Copies, From: copiesKey, Optional: true})
	}
	if f.Fetched != "" {
		out = append(out, Folder{Path: f.Fetched, From: fetchedKey, Optional: true})
	}
	if f.BuiltIn != "" {
		out = append(out, Folder{Path: f.BuiltIn, From: builtInKey, Optional: true})
	}
	return out, err
}

// Paths returns the folders of the user's models, including those that do not exist.
func (f Folders) Paths() []string {
	named, _ := f.named() // Check reports the errors
	paths := make([]string, len(named))
	for i, d := range named {
		paths[i] = d.Path
	}
	return paths
}

// named returns the folders that the settings name, directly or through ComfyUI's files.
func (f Folders) named() ([]Folder, error) {
	var out, own []Folder
	var errs []error
	for _, d := range f.Dirs {
		out = append(out, Folder{Path: d})
	}
	var offset int32 // exceeds the ranks of the earlier files
	read := func(key, file string) {
		extra, err := readExtra(file)
		if err != nil {
			errs = append(errs, fmt.Errorf("%s: %w", key, err))
		}
		offset += maxExtra
		for _, d := range extra {
			d.rank += offset * int32(cmp.Compare(d.rank, 0))
			out = append(out, d)
		}
	}
	if f.ComfyUI != "" {
		root, err := comfyRoot(f.ComfyUI)
		if err != nil {
			return out, err
		}
		read(comfyKey, filepath.Join(root, extraPaths))
		for _, kind := range comfyfolders.Names() {
			own = append(own, Folder{filepath.Join(root, "models", kind), comfyKey, true, kindOfFolder(kind), comfyfolders.SearchOrder(kind)})
		}
	}
	for _, file := range f.PathFiles {
		if _, err := os.Stat(file); errors.Is(err, fs.ErrNotExist) {
			own = append(own, Folder{Path: file, From: pathFilesKey, Optional: true}) // listed as absent; Desktop may have removed it
		}
		read(pathFilesKey, file)
	}
	return append(out, own...), errors.Join(errs...)
}

// kindOfFolder returns the Kind of one of ComfyUI's folders. A folder that no loader reads needs a kind of its
// own, because files without a kind are offered to every loader.
func kindOfFolder(name string) string {
	if isWithoutLoader(name) {
		return name
	}
	return comfyfolders.KindOf(name)
}

func isWithoutLoader(folder string) bool {
	return folder == comfyfolders.VAEApprox || slices.Contains(comfyfolders.ForDirectJobs(), folder)
}

// comfyRoot is the folder with ComfyUI's models: the one that is named, or the
// one in it, as in the portable build.
func comfyRoot(dir string) (string, error) {
	for _, root := range []string{dir, filepath.Join(dir, "ComfyUI")} {
		for _, has := range []string{"models", extraPaths} {
			if _, err := os.Stat(filepath.Join(root, has)); err == nil {
				return root, nil
			}
		}
	}
	if _, err := os.Stat(dir); err != nil {
		if dead := deadEnd(dir); dead != nil {
			return "", fmt.Errorf("%s: %s is %w", comfyKey, dir, dead)
		}
		return "", fmt.Errorf("%s: %s does not exist; name the folder that contains ComfyUI's main.py", comfyKey, dir)
	}
	return "", fmt.Errorf("%s: %s has neither a folder models nor %s; name the folder that contains ComfyUI's main.py", comfyKey, dir, extraPaths)
}

// readExtra reads the folders of an extra_model_paths.yaml; none where there is
// no such file.
func readExtra(file string) ([]Folder, error) {
	text, err := smallfile.Read(file, maxExtra)
	if text == nil || err != nil {
		return nil, err
	}
	out, err := parseExtra(text, file)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", file, err)
	}
	return out, nil
}

// parseExtra reads what ComfyUI reads: sections of any name, each with a
// base_path and, for a kind of folder, one path a line. A path is below the
// base_path, else below the file's folder. Folders of sections with is_default
// come first. What ComfyUI would fail at and has one meaning, as a list instead of
// lines, is read too.
func parseExtra(raw []byte, file string) ([]Folder, error) {
	text, err := plaintext.DecodeCode(raw)
	if err != nil {
		return nil, err
	}
	var doc yaml.Node // a name that is there twice is no error for ComfyUI: the last one counts
	if err := yaml.Unmarshal([]byte(text), &doc); err != nil {
		if strings.Contains(err.Error(), "escape") {
			return nil, fmt.Errorf(`%w; write a path with back-slashes without quotes, or in single ones: 'D:\models'`, err)
		}
		if unseen := plaintext.Explain(text, err); unseen != nil {
			return nil, unseen
		}
		return nil, err
	}
	if len(doc.Content) == 0 {
		return nil, nil // comments alone
	}
	sections := pairs(doc.Content[0])
	if sections == nil && doc.Content[0].Tag != "!!null" {
		return nil, errors.New("want sections such as comfyui:, with base_path: and folders below")
	}
	var first, rest []Folder
	for _, s := range sections {
		if s.value.Kind == yaml.ScalarNode && s.value.Tag != "!!null" && (s.name == "base_path" || slices.Contains(comfyfolders.Names(), s.name)) {
			return nil, fmt.Errorf("line %d: %s is outside any section; add a name such as comfyui: above it and indent the lines below", s.value.Line, s.name)
		}
		section := pairs(s.value)
		base := ""
		if v := section.last("base_path"); v != nil {
			base = place(v.Value, filepath.Dir(file))
		}
		var found []Folder
		for _, kind := range comfyfolders.Names() {
			for i, line := range lines(section.last(kind)) {
				rank := int32(section.last(kind).Line + i)
				found = append(found, Folder{place(line, cmp.Or(base, filepath.Dir(file))), file, true, kindOfFolder(kind), rank})
			}
		}
		if v := section.last("is_default"); v != nil && slices.Contains([]string{"true", "yes", "on", "1"}, strings.ToLower(v.Value)) {
			for i := range found {
				found[i].rank *= -1 // ComfyUI puts each of them before all earlier folders.
			}
			first = append(first, found...)
		} else {
			rest = append(rest, found...)
		}
	}
	return append(first, rest...), nil
}

// pair is a name and its value in a mapping.
type pair struct {
	name  string
	value *yaml.Node
}

type mapping []pair

// pairs are those of a mapping; nil for anything else.
func pairs(n *yaml.Node) mapping {
	for n != nil && n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	if n == nil || n.Kind != yaml.MappingNode {
		return nil
	}
	out := mapping{}
	for i := 0; i+1 < len(n.Content); i += 2 {
		out = append(out, pair{n.Content[i].Value, n.Content[i+1]})
	}
	return out
}

// last is the value of a name, or nil.
func (m mapping) last(name string) *yaml.Node {
	for _, p := range slices.Backward(m) {
		if p.name == name {
			return p.value
		}
	}
	return nil
}

// lines are the paths of a value.
func lines(n *yaml.Node) (out []string) {
	for n != nil && n.Kind == yaml.AliasNode {
		n = n.Alias
	}
	switch {
	case n == nil || n.Tag == "!!null":
	case n.Kind == yaml.SequenceNode:
		for _, c := range n.Content {
			if c.Kind == yaml.ScalarNode {
				out = append(out, lines(c)...)
			}
		}
	case n.Kind == yaml.ScalarNode:
		for line := range strings.Lines(n.Value) {
			if line = strings.TrimSpace(line); line != "" {
				out = append(out, line)
			}
		}
	}
	return out
}

// drive is a path that begins with a drive of Windows.
var drive = regexp.MustCompile(`^([A-Za-z]):[\\/]`)

// place is a path as people write it: with variables, ~, or the back-slashes of
// the other system; below base unless it begins at a root.
func place(path, base string) string {
	path = variables(path)
	if filepath.Separator == '/' {
		path = strings.ReplaceAll(path, `\`, "/")
		if d := drive.FindStringSubmatch(path); d != nil { // as Linux on Windows has the drives
			path = "/mnt/" + strings.ToLower(d[1]) + path[len("C:"):]
		}
	}
	if path = home.Expand(path); !filepath.IsAbs(path) {
		if path != "" && os.IsPathSeparator(path[0]) { // on Windows, ComfyUI looks for \models on the drive of base
			base = filepath.VolumeName(base)
		}
		path = filepath.Join(base, path)
	}
	return filepath.Clean(path)
}

// variables puts in those of the environment; a name that is none stays.
func variables(path string) string {
	return variable.ReplaceAllStringFunc(path, func(s string) string {
		if s[0] == '%' && runtime.GOOS != "windows" {
			return s
		}
		if v, ok := os.LookupEnv(strings.Trim(s, "${}%")); ok {
			return v
		}
		return s
	})
}

var variable = regexp.MustCompile(`\$\w+|\$\{[^}]*\}|%\w+%`)
