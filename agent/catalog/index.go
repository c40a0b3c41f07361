// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package catalog

import (
	"cmp"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/internal/base/comfyfolders"
	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/naming"
)

// Every listed file has records in etcd, which coordinators read after each change. Of an oversized folder,
// a node therefore lists a bounded part, and keeps only the paths of the other files until a request names them.
const (
	// maxWholeFiles is the number of files above which a named folder is oversized. Clients rely on
	// complete lists up to this number, so it must not be lowered.
	maxWholeFiles = 10_000
	// maxListed is the number of files of one kind in oversized folders that are listed without a request.
	maxListed = 1000
	// maxListedLoRAs is lower, because ComfyUI's menu of LoRAs does not come from the cluster.
	maxListedLoRAs = 128
	// maxNamesakes limits the files that one name selects.
	maxNamesakes = 16
	// smallTree is the number of directory entries up to which every check of a name is a scan.
	smallTree = 64
)

// index finds the files of a walk by name in constant time. It is immutable.
type index struct {
	files    int
	byName   map[string][]file   // by nameKey; for frequent names also by pathKey
	beside   map[string][]string // by nameKey
	reported []string            // Listing.Beside
	bases    []string            // the folders to which names are relative, including absent ones
	listed   map[string]file     // the files that are listed without a request, by path
	frequent map[string][]file   // by nameKey: the listed files of names with more than maxNamesakes files
	own      []file              // the files in distorch's own folders, which no limit applies to
	named    []namedFolder       // see Listing.NamedFiles
}

// nameKey returns the key of files that are listed together: those that compete for a name, and the
// two models of a pair, whose names differ in the words high and low.
func nameKey(name string) string {
	return strings.ReplaceAll(strings.ToLower(naming.Key(naming.Printable(name))), "high", "low")
}

// pathKey is nameKey with the name's folders.
func pathKey(name string) string {
	return path.Dir(naming.Normal(naming.Printable(name))) + "/" + nameKey(name)
}

func newIndex(w *walk, roots []Folder) *index {
	x := &index{byName: map[string][]file{}, beside: map[string][]string{}, listed: map[string]file{}, frequent: map[string][]file{}}
	var own []string
	for _, d := range roots {
		if dir, err := filepath.Abs(d.Path); err == nil {
			x.bases = append(x.bases, dir)
			if d.From == copiesKey || d.From == fetchedKey || d.From == builtInKey {
				own = append(own, dir+string(filepath.Separator))
			}
		}
	}
	byKind := map[string][]file{}
	for _, dir := range w.folders {
		c, names := w.read[dir], w.namesOfFolder(dir)
		x.addContents(c)
		if w.roots[dir] == nil && slices.ContainsFunc(names, func(n Name) bool { return n.Path == "" }) {
			x.bases = append(x.bases, dir)
		}
		if slices.ContainsFunc(own, func(root string) bool { return strings.HasPrefix(dir+string(filepath.Separator), root) }) {
			x.own = append(x.own, c.files...)
			continue
		}
		x.addNamedFolder(names, c)
		if !w.oversized[dir] {
			for _, f := range c.files {
				x.listed[f.path] = f
			}
			continue
		}
		for _, n := range slices.CompactFunc(names, func(a, b Name) bool { return a.Kind == b.Kind }) {
			byKind[n.Kind] = append(byKind[n.Kind], c.files...)
		}
	}
	for kind, files := range byKind {
		x.listLargest(kind, files)
	}
	for _, f := range x.own {
		x.listed[f.path] = f
	}
	x.splitFrequentNames(w)
	return x
}

func (x *index) addContents(c *contents) {
	x.files += len(c.files)
	for _, f := range c.files {
		key := nameKey(filepath.Base(f.path))
		x.byName[key] = append(x.byName[key], f)
	}
	for _, p := range c.beside {
		name := filepath.Base(p)
		addNamesake(x.beside, nameKey(name), p)
		addNamesake(x.beside, nameKey(strings.TrimSuffix(name, filepath.Ext(name))), p)
	}
	x.reported = append(x.reported, c.beside[:min(len(c.beside), maxReported-len(x.reported))]...)
}

func addNamesake[T comparable](m map[string][]T, key string, v T) {
	if len(m[key]) < maxNamesakes && !slices.Contains(m[key], v) {
		m[key] = append(m[key], v)
	}
}

// splitFrequentNames indexes files such as adapter_model.safetensors by their folders too. Whole names
// are added before their suffixes, so that the limit never drops an exact match.
func (x *index) splitFrequentNames(w *walk) {
	var files []file
	for key, same := range x.byName {
		if len(same) > maxNamesakes {
			files, x.byName[key] = append(files, same...), same[:maxNamesakes]
			x.frequent[key] = slices.DeleteFunc(slices.Clone(same), func(f file) bool { return x.listed[f.path] != f })
		}
	}
	for _, f := range files {
		for _, n := range w.namesOf(f.path) {
			addNamesake(x.byName, pathKey(n.Path), f)
		}
	}
	for _, f := range files {
		for rest := pathKey(f.path); strings.Contains(rest, "/"); _, rest, _ = strings.Cut(rest, "/") {
			addNamesake(x.byName, rest, f)
		}
	}
}

// listLargest lists the largest files of a kind. Files that clients cannot name come first.
func (x *index) listLargest(kind string, files []file) {
	limit := maxListed
	if kind == comfyfolders.LoRAs {
		limit = maxListedLoRAs
	}
	if len(files) > limit {
		slices.SortStableFunc(files, func(a, b file) int { return cmp.Compare(b.size, a.size) })
		first := slices.DeleteFunc(slices.Clone(files[limit:]), func(f file) bool {
			return !isVisionTower(f.path) && !strings.Contains(strings.ToLower(filepath.Base(f.path)), "taew") // a stream's decoder
		})
		files = slices.Concat(first[:min(len(first), maxNamesakes)], files[:limit])[:limit]
	}
	for _, f := range files {
		x.listed[f.path] = f
	}
}

// find returns the files that a name may mean.
func (x *index) find(name string) []file {
	if files := x.byName[pathKey(name)]; files != nil {
		return files
	}
	return x.byName[nameKey(name)]
}

// findWithListed is find with every listed file of that name, because a coordinator may choose any of them.
// A file can appear twice.
func (x *index) findWithListed(name string) []file {
	return slices.Concat(x.find(name), x.frequent[nameKey(name)])
}

// findMissed returns the paths of files that have exactly this name and are not in the index.
func (x *index) findMissed(name string) (paths []string) {
	relative := filepath.FromSlash(strings.ReplaceAll(name, `\`, "/"))
	if !checkpoint.IsCheckpointName(name) || !filepath.IsLocal(relative) {
		return nil
	}
	for _, base := range x.bases {
		at := filepath.Join(base, relative)
		info, err := os.Stat(at)
		isSame := func(f file) bool {
			other, err := os.Stat(f.path)
			return err == nil && os.SameFile(info, other)
		}
		if err == nil && info.Mode().IsRegular() && !slices.ContainsFunc(x.find(name), isSame) {
			paths = append(paths, at)
		}
	}
	return paths
}
