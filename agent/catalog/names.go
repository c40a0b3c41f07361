// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"cmp"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/comfyfolders"
)

// Name is a name under which ComfyUI's loaders list a file.
type Name struct {
	Kind string // of the folder, such as vae; empty: every kind
	Path string // below that folder, with slashes
	Rank int32  // of several files of this name, the one with the lowest rank is used
}

// The folders of models.dirs are searched after ComfyUI's, and have no order among themselves.
const (
	rankOfSubfolder = 1 << 30 // for a subfolder that has a kind's name
	rankWithoutKind = rankOfSubfolder + 3
)

// namesOf returns the names of a file, sorted by kind and path. The walk must be complete.
func (w *walk) namesOf(path string) []Name {
	dir := filepath.Dir(path)
	if w.prefixes[dir] == nil {
		w.prefixes[dir] = w.namesOfFolder(dir)
	}
	names := slices.Clone(w.prefixes[dir])
	for i := range names {
		names[i].Path += filepath.Base(path)
	}
	return names
}

// namesOfFolder returns the paths from the named folders to dir, each empty or with a final slash.
// It searches upwards, breadth first, and follows each link once, so that loops end.
func (w *walk) namesOfFolder(dir string) (names []Name) {
	type step struct{ dir, below string }
	followed := map[string]bool{}
	for queue := []step{{dir, ""}}; len(queue) > 0; queue = queue[1:] {
		s := queue[0]
		for _, root := range w.roots[s.dir] {
			if root.Kind == "" {
				names = append(names, nameBySubfolder(s.below))
			} else {
				names = append(names, Name{root.Kind, s.below, root.rank})
			}
		}
		if !followed[s.dir] {
			followed[s.dir] = true
			for _, alias := range w.aliases[s.dir] {
				queue = append(queue, step{alias, s.below})
			}
		}
		if parent := filepath.Dir(s.dir); parent != s.dir {
			queue = append(queue, step{parent, filepath.Base(s.dir) + "/" + s.below})
		}
	}
	return distinctNames(names)
}

// nameBySubfolder names a path below a folder without a kind. The innermost subfolder with a kind's
// name gives the kind. The name starts below that subfolder if the layout is ComfyUI's. Otherwise it
// is the whole path, which keeps flux/vae/ and wan/vae/ apart.
func nameBySubfolder(below string) Name {
	folders := strings.Split(below, "/")
	for i, folder := range slices.Backward(folders) {
		folder = strings.ToLower(folder)
		kind := comfyfolders.KindOf(folder)
		if kind == "" {
			continue
		}
		if i == 0 || strings.EqualFold(folders[i-1], "models") {
			below = strings.Join(folders[i+1:], "/")
		}
		return Name{kind, below, rankOfSubfolder + comfyfolders.SearchOrder(folder)}
	}
	return Name{"", below, rankWithoutKind}
}

// distinctNames sorts names and removes duplicates. Where named folders overlap, the names in
// ComfyUI's folders replace those in models.dirs, and names with a kind replace those without one.
// A name in a folder without a loader replaces none, because that would remove the file from the loaders' menus.
func distinctNames(all []Name) []Name {
	if offered := slices.DeleteFunc(slices.Clone(all), func(n Name) bool { return isWithoutLoader(n.Kind) }); len(offered) > 0 {
		all = offered
	}
	names := slices.DeleteFunc(slices.Clone(all), func(n Name) bool {
		return slices.ContainsFunc(all, func(other Name) bool {
			return n.Kind == "" && other.Kind != "" || n.Kind == other.Kind && n.Rank >= rankOfSubfolder && other.Rank < rankOfSubfolder
		})
	})
	slices.SortFunc(names, func(a, b Name) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Path, b.Path), cmp.Compare(a.Rank, b.Rank))
	})
	return slices.CompactFunc(names, func(a, b Name) bool { return a.Kind == b.Kind && a.Path == b.Path })
}
