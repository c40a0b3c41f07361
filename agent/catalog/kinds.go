// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"os"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/comfyfolders"
)

// addRoot records that the files below a folder that has been read are of a kind. The empty kind
// leaves the decision to the names of the subfolders. One folder can have several kinds.
func (w *walk) addRoot(real, kind string) {
	info, err := os.Stat(real)
	if err != nil {
		return // The walk has reported it.
	}
	if path := w.seen[folderOf(real, info)]; path != "" {
		w.roots[path] = append(w.roots[path], kind)
	}
}

// kindsOf returns the sorted kinds of the folders that contain a file, or nil if none has a kind.
func (w *walk) kindsOf(path string) (kinds []string) {
	dir := filepath.Dir(path)
	for root := dir; ; root = filepath.Dir(root) {
		for _, kind := range w.roots[root] {
			if kind == "" {
				kind = kindBelow(root, dir)
			}
			if kind != "" {
				kinds = append(kinds, kind)
			}
		}
		if root == filepath.Dir(root) {
			slices.Sort(kinds)
			return slices.Compact(kinds)
		}
	}
}

// kindBelow returns the kind of the innermost folder between root and dir that has a kind's name,
// or "". The name of root itself does not count.
func kindBelow(root, dir string) string {
	for _, name := range slices.Backward(strings.Split(strings.TrimPrefix(dir, root), string(filepath.Separator))) {
		if kind := comfyfolders.KindOf(strings.ToLower(name)); kind != "" {
			return kind
		}
	}
	return ""
}

// Kinds returns the value of HolderRecord.folders for the files of one model. It is nil, which means
// every kind, if one of them is in a folder without a kind. Cached copies do not count.
func Kinds(files []Entry, isCached func(path string) bool) (kinds []string) {
	for _, e := range files {
		if len(e.Kinds) == 0 && !isCached(e.Path) {
			return nil
		}
		kinds = append(kinds, e.Kinds...)
	}
	slices.Sort(kinds)
	return slices.Compact(kinds)
}
