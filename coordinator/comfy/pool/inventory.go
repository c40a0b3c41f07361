// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"path"
	"slices"
	"strings"
	"time"
)

// loaderInputs maps the folders of diffusion models to the loader input that names their files.
func loaderInputs() map[string]string {
	return map[string]string{"diffusion_models": "unet_name", "checkpoints": "ckpt_name"}
}

// listingPause is the pause after a listing of a worker's model files, in multiples of its duration. ComfyUI answers
// no other request while it searches its disk.
const listingPause = 20

// inventory is the knowledge of a worker's model files that /object_info does not give. It is replaced, never modified.
type inventory struct {
	embeddings []string         // sorted, without extensions
	spellings  map[string]bool  // names by which a text finds an embedding
	foldsCase  bool             // the worker's file names ignore case, and spellings are in lower case
	sizes      map[string]int64 // in bytes, by folder/name
	states     []string         // names of the files in models/model_states, without extensions
	// namesByText has the names of the files in sizes, by each text that chooses them.
	namesByText map[string][]string
}

func newInventory(embeddings, states []string, os string, sizes map[string]int64) inventory {
	v := inventory{embeddings: embeddings, states: states, spellings: map[string]bool{}, sizes: sizes, foldsCase: os == "nt" || os == "win32" || os == "darwin"}
	v.namesByText = make(map[string][]string, len(sizes))
	for key := range sizes {
		_, name, _ := strings.Cut(key, "/")
		for _, text := range listSpellings(key) {
			v.namesByText[text] = append(v.namesByText[text], name)
		}
	}
	for _, name := range embeddings {
		for hasMore := true; hasMore; _, name, hasMore = strings.Cut(name, "/") { // ComfyUI searches every subfolder
			v.spellings[v.fold(name)] = true
		}
	}
	return v
}

func (v inventory) fold(name string) string {
	if v.foldsCase {
		return strings.ToLower(name)
	}
	return name
}

// hasEmbedding reports whether a text's name for an embedding finds a file.
func (v inventory) hasEmbedding(name string) bool {
	name = v.fold(name)
	extension := path.Ext(name)
	return v.spellings[name] || slices.Contains([]string{".safetensors", ".pt", ".bin"}, extension) && v.spellings[strings.TrimSuffix(name, extension)]
}

// hasFolder reports whether a folder is known to hold model files.
func (v inventory) hasFolder(folder string) bool {
	for key := range v.sizes {
		if other, _, _ := strings.Cut(key, "/"); other == folder {
			return true
		}
	}
	return loaderInputs()[folder] != ""
}

// fetchInventory reads the worker's embeddings and model states, and the sizes of its model files. A file can be replaced
// without any other sign, so the sizes are also read periodically if there is another worker to compare with.
func (w *worker) fetchInventory(ctx context.Context, hasNewClasses bool) error {
	embeddings, err := w.api.embeddings(ctx)
	_, isRefused := errors.AsType[*statusError](err)
	if err != nil && !isRefused {
		return err
	}
	states, statesErr := w.api.modelStates(ctx)
	p := w.pool
	p.mu.Lock()
	old, began := w.inventory, time.Now()
	isDue := len(p.workers) > 1 && !began.Before(w.nextListing)
	p.mu.Unlock()
	if isRefused { // the worker can still run prompts
		embeddings = old.embeddings
	}
	if statesErr != nil { // older versions of ComfyUI lack the route
		states = old.states
	}
	isSame := slices.Equal(embeddings, old.embeddings) && slices.Equal(states, old.states)
	if isSame && !hasNewClasses && !isDue {
		return nil
	}
	sizes := w.api.modelSizes(ctx, old.sizes)
	p.mu.Lock()
	defer p.mu.Unlock()
	w.nextListing = time.Now().Add(listingPause * time.Since(began))
	w.inventory, w.sizes = newInventory(embeddings, states, w.stats.System.OS, sizes), loaderSizes(sizes)
	if w.live && (!isSame || !maps.Equal(sizes, old.sizes)) {
		p.invalidateClasses()
		p.notify()
	}
	return nil
}

// loaderSizes returns those of the sizes that belong to the folders of loaderInputs.
func loaderSizes(sizes map[string]int64) map[modelFile]int64 {
	inputs, out := loaderInputs(), map[modelFile]int64{}
	for key, size := range sizes {
		if folder, name, _ := strings.Cut(key, "/"); inputs[folder] != "" {
			out[modelFile{inputs[folder], name}] = size
		}
	}
	return out
}

// modelSizes returns the known sizes of the worker's model files, by folder/name. The lock is held.
func (w *worker) modelSizes() map[string]int64 {
	sizes := map[string]int64{}
	maps.Copy(sizes, w.inventory.sizes)
	for folder, input := range loaderInputs() {
		for f, size := range w.sizes {
			if f.input == input {
				sizes[folder+"/"+f.name] = size
			}
		}
	}
	return sizes
}

// embeddings returns the sorted names of the worker's embeddings.
func (a api) embeddings(ctx context.Context) ([]string, error) {
	raw, err := a.read(ctx, http.MethodGet, "/api/embeddings", nil, nil, maxResponseBytes)
	list, _ := asList(raw)
	var names []string
	for _, item := range list {
		if name, ok := asText(item); ok {
			names = append(names, withSlashes(name))
		}
	}
	slices.Sort(names)
	return names, err
}

// modelFolders returns the names of the worker's model folders, including those of node packs. The folders of
// loaderInputs come first.
func (a api) modelFolders(ctx context.Context) []string {
	folders := slices.Sorted(maps.Keys(loaderInputs()))
	raw, _ := a.read(ctx, http.MethodGet, "/api/models", nil, nil, maxResponseBytes) //nolint:errcheck // the others are optional
	list, _ := asList(raw)
	for _, item := range list {
		if name, _ := asText(item); name != "" && name != "custom_nodes" && !slices.Contains(folders, name) {
			folders = append(folders, name)
		}
	}
	return folders
}

// modelSizes returns the sizes of the worker's model files, by folder/name. A folder that the worker does not list
// within callTimeout keeps its sizes from old.
func (a api) modelSizes(ctx context.Context, old map[string]int64) map[string]int64 {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	sizes, isListed := map[string]int64{}, map[string]bool{}
	for _, folder := range a.modelFolders(ctx) {
		raw, err := a.read(ctx, http.MethodGet, "/api/experiment/models/"+url.PathEscape(folder), nil, nil, maxResponseBytes)
		var files []struct {
			Name string
			Size int64
		}
		if err != nil || json.Unmarshal(raw, &files) != nil {
			continue
		}
		isListed[folder] = true
		for _, f := range slices.Backward(files) { // ComfyUI loads the first file of a name
			sizes[folder+"/"+withSlashes(f.Name)] = f.Size
		}
	}
	for key, size := range old {
		if folder, _, _ := strings.Cut(key, "/"); !isListed[folder] && ctx.Err() != nil {
			sizes[key] = size
		}
	}
	return sizes
}
