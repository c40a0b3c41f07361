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
	ID         string   // finds it where others have its name
	File       string   // its file's name, perhaps with folders
	Deployment string   // of an operator's, where it runs already; empty: none
	Paths      []string // of its files, as nodes have them; none: not known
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
	name = slashed(name)
	return m.MayHaveNamesake && !slices.Contains(m.Names, name) && !strings.HasPrefix(name, m.ID+"/")
}

func (m Model) equal(o Model) bool {
	return m.ID == o.ID && m.File == o.File && m.Deployment == o.Deployment && m.Bytes == o.Bytes && slices.Equal(m.Paths, o.Paths) &&
		m.StepSeconds == o.StepSeconds && slices.Equal(m.Devices, o.Devices) && slices.Equal(m.Names, o.Names) && m.MayHaveNamesake == o.MayHaveNamesake
}

func compareModels(a, b Model) int {
	return cmp.Or(cmp.Compare(a.File, b.File), cmp.Compare(a.Deployment, b.Deployment), cmp.Compare(a.ID, b.ID))
}

func slashed(path string) string { return strings.ReplaceAll(path, `\`, "/") }

func baseName(path string) string {
	path = slashed(path)
	return path[strings.LastIndexByte(path, '/')+1:]
}

// below is a path below ComfyUI's folder for a kind of model, which is what loaders
// list; ok is false for one that is in none.
func below(path string) (name string, ok bool) {
	parts := strings.Split(path, "/")
	for i := len(parts) - 2; i >= 0; i-- {
		switch parts[i] {
		case "diffusion_models", "unet", "checkpoints":
			return strings.Join(parts[i+1:], "/"), true
		}
	}
	return "", false
}

// isFile says whether a worker's file of that name, of that size where it is known,
// is the model's: people keep models of one name apart by their folders.
func (m Model) isFile(name string, size int64) bool {
	name = slashed(name)
	if size > 0 && m.Bytes > 0 && size != m.Bytes {
		return false
	}
	if len(m.Paths) == 0 {
		return name == slashed(m.File)
	}
	return slices.ContainsFunc(m.Paths, func(path string) bool {
		path = slashed(path)
		if listed, ok := below(path); ok {
			return listed == name
		}
		return strings.HasSuffix(path, "/"+name)
	})
}

// offered is a model under the name that loaders list for it.
type offered struct {
	Model
	name string
}

// uniqueNames names each model by its file, with as many folders in front as it takes to
// tell it from other models and from files that are taken.
func uniqueNames(models []Model, taken func(m Model, name string) bool) (out []offered) {
	names := map[string]int{}
	for _, m := range models {
		names[m.File]++
	}
	used := map[string]bool{}
	for _, m := range models {
		free := func(name string) bool { return !used[name] && !taken(m, name) }
		name := m.File
		if names[name] > 1 || !free(name) {
			name = longer(m, func(name string) bool { return names[name] == 0 && free(name) })
		}
		used[name] = true
		out = append(out, offered{m, name})
	}
	return out
}

func longer(m Model, free func(name string) bool) string {
	for _, path := range m.Paths {
		parts := strings.Split(strings.Trim(slashed(path), "/"), "/")
		for n := 2; n <= len(parts); n++ {
			if name := strings.Join(parts[len(parts)-n:], "/"); free(name) {
				return name
			}
		}
	}
	return m.ID + "/" + baseName(m.File)
}

// modelFile is a file as a worker's loaders name it, by the input that does: one
// folder each.
type modelFile struct{ input, name string }

// modelFiles are the files that a worker's loaders list.
func modelFiles(classes map[string]class) map[modelFile]bool {
	out := map[modelFile]bool{}
	for name, c := range classes {
		if l, ok := loaderOf(name); ok {
			for option := range c.inputs[l.input].options {
				out[modelFile{l.input, slashed(strings.TrimPrefix(option, "s"))}] = true
			}
		}
	}
	return out
}

// other says whether a worker has another file than the model's under a name.
func (w *worker) other(m Model, f modelFile) bool { return w.has[f] && !m.isFile(f.name, w.sizes[f]) }

// cluster is the models as they are offered. The lock is held.
func (p *Pool) cluster() []offered {
	if p.offers == nil {
		p.offers = uniqueNames(p.models, func(m Model, name string) bool {
			return slices.ContainsFunc(p.known(), func(w *worker) bool { return w.other(m, modelFile{"unet_name", slashed(name)}) })
		})
	}
	return p.offers
}

// resolveModel is the cluster's model that a loader's value means on a worker: what the
// cluster offers under that name, or one whose file the worker has under that very
// path. The lock is held.
func (p *Pool) resolveModel(w *worker, l loader, value string) (offered, bool) {
	f := modelFile{l.input, slashed(value)}
	all := p.cluster()
	if i := slices.IndexFunc(all, func(m offered) bool { return slashed(m.name) == f.name }); i >= 0 && !w.other(all[i].Model, f) {
		return all[i], true
	}
	all = slices.DeleteFunc(slices.Clone(all), func(m offered) bool {
		return !m.isFile(f.name, w.sizes[f]) || slices.ContainsFunc(p.known(), func(o *worker) bool { return o.other(m.Model, f) })
	})
	if len(all) != 1 {
		return offered{}, false
	}
	return all[0], true
}
