// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"path"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
)

// One name of a model file must mean one content. The pool cannot know which copy the client means, so a prompt
// does not start while the workers that could load its file disagree.

// embeddingPrefix distinguishes the name of an embedding in a text from the value of an input.
const embeddingPrefix = "embedding:"

// listSpellings returns the texts by which a prompt chooses the file with the key folder/name.
func listSpellings(key string) []string {
	folder, name, _ := strings.Cut(key, "/")
	texts := []string{name}
	for hasMore := folder == "embeddings"; hasMore; _, name, hasMore = strings.Cut(name, "/") { // ComfyUI searches every subfolder
		texts = append(texts, embeddingPrefix+name, embeddingPrefix+strings.TrimSuffix(name, path.Ext(name)))
	}
	return texts
}

// findDifferingModels returns the files whose sizes or digests differ among the workers, as sorted folder/name. The
// keys are the texts by which a prompt chooses them. The pool's lock is held.
func findDifferingModels(workers []*worker) map[string][]string {
	sizes, digests, isDiffering := map[string]int64{}, map[string]string{}, map[string]bool{}
	for _, w := range workers {
		for key, size := range w.inventory.sizes {
			if sizes[key] = cmp.Or(sizes[key], size); size != 0 && size != sizes[key] {
				isDiffering[key] = true
			}
		}
		for name, folders := range w.digests {
			for folder, digest := range folders {
				key := folder + "/" + name
				if digests[key] = cmp.Or(digests[key], digest); digest != digests[key] {
					isDiffering[key] = true
				}
			}
		}
	}
	differing := map[string][]string{}
	for _, key := range slices.Sorted(maps.Keys(isDiffering)) {
		for _, text := range listSpellings(key) {
			differing[text] = append(differing[text], key)
		}
	}
	return differing
}

// namedModels yields each text by which a node may choose a model file, and its input. An embedding has only a Node.
func (d *demand) namedModels() iter.Seq2[comfy.Choice, string] {
	return func(yield func(comfy.Choice, string) bool) {
		for _, c := range d.Choices { // those of a batch are not all in its graph
			if !yield(c, withSlashes(c.Value)) {
				return
			}
		}
		g := d.parsed()
		for in := range g.textInputs(d.Prompt) {
			if !yield(comfy.Choice{Node: in.node, Class: g.nodes[in.node].class, Input: in.name()}, withSlashes(in.value)) {
				return
			}
		}
		for _, id := range g.ids {
			for _, name := range g.nodes[id].embeddings() {
				if !yield(comfy.Choice{Node: id}, embeddingPrefix+name) {
					return
				}
			}
		}
	}
}

// checkModels returns a *comfy.NoWorkerError if a prompt names a model file that differs among the workers on which
// its node may run. Those are able, unless the prompt has a plan. The lock is held.
func (p *Pool) checkModels(pr *comfy.Prompt, able []*worker, plan *cutPlan) error {
	differing := p.unevenness().models
	if len(differing) == 0 {
		return nil
	}
	for in, name := range (&demand{Prompt: pr}).namedModels() {
		for _, key := range differing[name] {
			if plan != nil {
				able = plan.workersOf(in.Node)
			}
			mayLoad := func(w *worker) bool { return w.live && w.mayLoad(in, key) }
			if difference := describeDifference(able, key); difference != "" && slices.ContainsFunc(able, mayLoad) {
				return &comfy.NoWorkerError{Ambiguity: fmt.Sprintf(
					"the model file %s (node %s) has %s; make the copies equal, rename one, or assign the node to a worker", key, in.Node, difference)}
			}
		}
	}
	return nil
}

// mayLoad reports whether an input may choose the worker's file with a key. ComfyUI does not report the folder of a
// menu. Among the folders with a file of that name, those count whose files differ least from the menu's entries.
// An input without a menu may use any folder. The pool's lock is held.
func (w *worker) mayLoad(in comfy.Choice, key string) bool {
	sizes, options := w.inventory.sizes, w.classes[in.Class].inputs[in.Input].options
	if _, hasFile := sizes[key]; !hasFile || options == nil {
		return hasFile || w.digestOf(key) != ""
	}
	isListed := make(map[string]bool, len(options))
	for option := range options {
		isListed[withSlashes(option)] = true
	}
	scores := map[string]int{} // by folder: its files in the menu, minus its other files
	for other := range sizes {
		folder, name, _ := strings.Cut(other, "/")
		if isListed[textKeyPrefix+name] {
			scores[folder]++
		} else {
			scores[folder]--
		}
	}
	own, name, _ := strings.Cut(key, "/")
	for folder, score := range scores {
		if _, hasFile := sizes[folder+"/"+name]; hasFile && score > scores[own] {
			return false
		}
	}
	return true
}

// workersOf returns the connected workers on which a node may run. The pool's lock is held.
func (plan *cutPlan) workersOf(id string) []*worker {
	return slices.DeleteFunc(plan.pool.liveWorkersLocked(), func(w *worker) bool {
		for _, part := range plan.parts {
			if slices.Contains(part.Nodes, id) && slices.Contains(part.Workers, w.registration.Name) {
				return false
			}
		}
		return true
	})
}

// describeDifference returns how the file with a key differs between two connected workers, or "".
func describeDifference(workers []*worker, key string) string {
	if a, b := findDifferent(workers, func(w *worker) int64 { return w.inventory.sizes[key] }); a != nil {
		return fmt.Sprintf("%d bytes on worker %s and %d on %s", a.inventory.sizes[key], a.registration.Name, b.inventory.sizes[key], b.registration.Name)
	}
	if a, b := findDifferent(workers, func(w *worker) string { return w.digestOf(key) }); a != nil {
		return fmt.Sprintf("the SHA-256 %.12s on worker %s and %.12s on %s", a.digestOf(key), a.registration.Name, b.digestOf(key), b.registration.Name)
	}
	return ""
}

// findDifferent returns two connected workers whose values differ, or nil. A zero value is unknown.
func findDifferent[V comparable](workers []*worker, valueOf func(*worker) V) (a, b *worker) {
	var unknown V
	for _, w := range workers {
		switch value := valueOf(w); {
		case !w.live || value == unknown:
		case a == nil:
			a = w
		case value != valueOf(a):
			return a, w
		}
	}
	return nil, nil
}
