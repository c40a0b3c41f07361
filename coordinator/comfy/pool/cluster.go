// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"slices"
	"strings"
)

// Model is a model of the cluster.
type Model struct {
	ID         string   // distinguishes models with equal names
	File       string   // its file's name, perhaps with folders
	Deployment string   // an operator's deployment that already runs it, or ""
	Paths      []string // of its files on the nodes; empty if unknown
	Bytes      int64    // of a file; 0: not known
	// StepSeconds is the planner's forecast for one step. It is 0 if the model has no plan.
	StepSeconds float64
	Devices     []Device // on which its plans compute
	// Names are the file's whole paths below its model folders.
	Names []string
	// MayHaveNamesake is true while a node has unlisted files. Any name but Names may then mean one of those.
	MayHaveNamesake bool
}

// mayMeanUnlisted reports whether a name that matches the model may be the exact name of an unlisted file.
func (m Model) mayMeanUnlisted(name string) bool {
	name = withSlashes(name)
	return m.MayHaveNamesake && !slices.Contains(m.Names, name) && !strings.HasPrefix(name, m.ID+"/")
}

func (m Model) equal(o Model) bool {
	return m.ID == o.ID && m.File == o.File && m.Deployment == o.Deployment && m.Bytes == o.Bytes && slices.Equal(m.Paths, o.Paths) &&
		m.StepSeconds == o.StepSeconds && slices.Equal(m.Devices, o.Devices) && slices.Equal(m.Names, o.Names) && m.MayHaveNamesake == o.MayHaveNamesake
}

func compareModels(a, b Model) int {
	return cmp.Or(cmp.Compare(a.File, b.File), cmp.Compare(a.Deployment, b.Deployment), cmp.Compare(a.ID, b.ID))
}

func withSlashes(path string) string { return strings.ReplaceAll(path, `\`, "/") }

func baseName(path string) string {
	path = withSlashes(path)
	return path[strings.LastIndexByte(path, '/')+1:]
}

// pathInModelFolder returns the part of a path below ComfyUI's model folder, which is the name that loaders list. ok is false if
// the path is in no such folder.
func pathInModelFolder(path string) (name string, ok bool) {
	parts := strings.Split(path, "/")
	for i := len(parts) - 2; i >= 0; i-- {
		switch parts[i] {
		case "diffusion_models", "unet", "checkpoints":
			return strings.Join(parts[i+1:], "/"), true
		}
	}
	return "", false
}

// isFile reports whether a worker's file is the model's. size is 0 if it is unknown. It compares folders too, because
// users distinguish models with equal names by their folders.
func (m Model) isFile(name string, size int64) bool {
	name = withSlashes(name)
	if size > 0 && m.Bytes > 0 && size != m.Bytes {
		return false
	}
	if len(m.Paths) == 0 {
		return name == withSlashes(m.File)
	}
	return slices.ContainsFunc(m.Paths, func(path string) bool {
		path = withSlashes(path)
		if listed, ok := pathInModelFolder(path); ok {
			return listed == name
		}
		return strings.HasSuffix(path, "/"+name)
	})
}

// offeredModel is a model under the name that loaders list for it.
type offeredModel struct {
	Model
	name string
}

// uniqueNames names each model after its file. It prepends as many folders as are needed to distinguish the model
// from other models and from taken names.
func uniqueNames(models []Model, taken func(m Model, name string) bool) (out []offeredModel) {
	names := map[string]int{}
	for _, m := range models {
		names[m.File]++
	}
	used := map[string]bool{}
	for _, m := range models {
		free := func(name string) bool { return !used[name] && !taken(m, name) }
		name := m.File
		if names[name] > 1 || !free(name) {
			name = qualifiedName(m, func(name string) bool { return names[name] == 0 && free(name) })
		}
		used[name] = true
		out = append(out, offeredModel{m, name})
	}
	return out
}

// qualifiedName returns the shortest free name that has folders in front of the file, or else one with the model's id.
func qualifiedName(m Model, free func(name string) bool) string {
	for _, path := range m.Paths {
		parts := strings.Split(strings.Trim(withSlashes(path), "/"), "/")
		for n := 2; n <= len(parts); n++ {
			if name := strings.Join(parts[len(parts)-n:], "/"); free(name) {
				return name
			}
		}
	}
	return m.ID + "/" + baseName(m.File)
}

// modelFile identifies a worker's model file by a loader's input, which stands for one folder, and its name in that
// menu.
type modelFile struct{ input, name string }

// modelFiles returns the files that a worker's loaders list.
func modelFiles(classes map[string]class) map[modelFile]bool {
	out := map[modelFile]bool{}
	for name, c := range classes {
		if l, ok := loaderOf(name); ok {
			for option := range c.inputs[l.input].options {
				out[modelFile{l.input, withSlashes(strings.TrimPrefix(option, "s"))}] = true
			}
		}
	}
	return out
}

// hasOtherFile reports whether a worker has a file named f that is not the model's.
func (w *worker) hasOtherFile(m Model, f modelFile) bool {
	return w.modelFiles[f] && !m.isFile(f.name, w.sizes[f])
}

// offeredModels returns the cluster's models with their names in the menus. The lock is held.
func (p *Pool) offeredModels() []offeredModel {
	if p.offers == nil {
		p.offers = uniqueNames(p.models, func(m Model, name string) bool {
			return slices.ContainsFunc(p.knownWorkersLocked(), func(w *worker) bool { return w.hasOtherFile(m, modelFile{"unet_name", withSlashes(name)}) })
		})
	}
	return p.offers
}

// resolveModel returns the cluster's model that a loader's value means on a worker. That is the model offered under
// this name, or else the only one whose file has exactly this path. The lock is held.
func (p *Pool) resolveModel(w *worker, l loader, value string) (offeredModel, bool) {
	f := modelFile{l.input, withSlashes(value)}
	all := p.offeredModels()
	if i := slices.IndexFunc(all, func(m offeredModel) bool { return withSlashes(m.name) == f.name }); i >= 0 && !w.hasOtherFile(all[i].Model, f) {
		return all[i], true
	}
	all = slices.DeleteFunc(slices.Clone(all), func(m offeredModel) bool {
		return !m.isFile(f.name, w.sizes[f]) || slices.ContainsFunc(p.knownWorkersLocked(), func(o *worker) bool { return o.hasOtherFile(m.Model, f) })
	})
	if len(all) != 1 {
		return offeredModel{}, false
	}
	return all[0], true
}
