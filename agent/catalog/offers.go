// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"cmp"
	"iter"
	"path/filepath"
	"slices"
	"strings"
)

// namedFolder is a folder below a model folder that has a kind.
type namedFolder struct {
	prefixes []Name // each Path is empty or ends with a slash
	contents *contents
}

// addNamedFolder keeps a folder for NamedFiles, unless it has no kind. Here a subfolder of models.dirs such as
// embeddings has one too.
func (x *index) addNamedFolder(names []Name, c *contents) {
	var prefixes []Name
	for _, n := range names {
		if first, rest, _ := strings.Cut(n.Path, "/"); n.Kind == "" && isWithoutLoader(first) {
			n.Kind, n.Path = first, rest
		}
		if n.Kind != "" {
			prefixes = append(prefixes, n)
		}
	}
	if len(prefixes) > 0 {
		x.named = append(x.named, namedFolder{prefixes, c})
	}
}

// isPickle reports whether a file has an ending that ComfyUI's loaders read with PyTorch.
func isPickle(path string) bool {
	return slices.Contains([]string{".bin", ".ckpt", ".pt", ".pth"}, strings.ToLower(filepath.Ext(path)))
}

// NamedFiles yields each name and path of the checkpoints and PyTorch files in the folders that have a kind. That
// includes the files that the listing leaves out, or that distorch cannot read. It reads no file.
func (l *Listing) NamedFiles() iter.Seq2[Name, string] {
	return func(yield func(Name, string) bool) {
		for _, folder := range l.index.named {
			paths := slices.DeleteFunc(slices.Clone(folder.contents.beside), func(p string) bool { return !isPickle(p) })
			for _, f := range folder.contents.files {
				paths = append(paths, f.path)
			}
			for _, path := range paths {
				for _, name := range folder.prefixes {
					name.Path += filepath.Base(path)
					if !yield(name, path) {
						return
					}
				}
			}
		}
	}
}

// NamedFile is the file that ComfyUI chooses for a name.
type NamedFile struct {
	Name Name
	Path string
}

// ChooseNamedFiles returns one file for each kind and name that isWanted accepts, sorted by kind and name.
func (l *Listing) ChooseNamedFiles(isWanted func(name string) bool) (files []NamedFile) {
	for name, path := range l.NamedFiles() {
		if isWanted(name.Path) {
			files = append(files, NamedFile{name, path})
		}
	}
	slices.SortStableFunc(files, func(a, b NamedFile) int {
		x, y := a.Name, b.Name
		return cmp.Or(cmp.Compare(x.Kind, y.Kind), cmp.Compare(x.Path, y.Path), cmp.Compare(x.Rank, y.Rank))
	})
	return slices.CompactFunc(files, func(a, b NamedFile) bool {
		return a.Name.Kind == b.Name.Kind && a.Name.Path == b.Name.Path
	})
}
