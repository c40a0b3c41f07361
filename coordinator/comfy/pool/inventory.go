// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"path"
	"slices"
	"strings"
)

// loaderInputs maps the folders of diffusion models to the loader input that names their files.
func loaderInputs() map[string]string {
	return map[string]string{"diffusion_models": "unet_name", "checkpoints": "ckpt_name"}
}

// comparedFolders are the model folders whose file sizes are compared between workers, besides the
// folders of loaderInputs.
func comparedFolders() []string {
	return []string{"loras", "vae", "text_encoders", "controlnet", "clip_vision", "upscale_models", "embeddings"}
}

// inventory is the knowledge of a worker's model files that /object_info does not give. It is replaced, never modified.
type inventory struct {
	embeddings []string         // sorted, without extensions
	spellings  map[string]bool  // names by which a text finds an embedding
	foldsCase  bool             // the worker's file names ignore case, and spellings are in lower case
	sizes      map[string]int64 // in bytes, by folder/name
}

func newInventory(embeddings []string, os string, sizes map[string]int64) inventory {
	v := inventory{embeddings: embeddings, spellings: map[string]bool{}, sizes: sizes, foldsCase: os == "nt" || os == "win32" || os == "darwin"}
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

// fetchInventory reads the worker's embeddings. It reads the sizes of model files only if the embeddings
// or the node classes have changed, because the worker may search a slow disk for them.
func (w *worker) fetchInventory(ctx context.Context, hasNewClasses bool) error {
	embeddings, err := w.api.embeddings(ctx)
	_, isRefused := errors.AsType[*statusError](err)
	if err != nil && !isRefused {
		return err
	}
	p := w.pool
	p.mu.Lock()
	if isRefused { // the worker can still run prompts
		embeddings = w.inventory.embeddings
	}
	isSame := slices.Equal(embeddings, w.inventory.embeddings)
	p.mu.Unlock()
	if isSame && !hasNewClasses {
		return nil
	}
	sizes := w.api.folderSizes(ctx, comparedFolders())
	p.mu.Lock()
	defer p.mu.Unlock()
	w.inventory = newInventory(embeddings, w.stats.System.OS, sizes)
	if w.live && !isSame {
		p.invalidateClasses()
		p.notify()
	}
	return nil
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

// folderSizes returns the sizes of the files in model folders, by folder/name. It omits the folders
// that the worker does not list within callTimeout.
func (a api) folderSizes(ctx context.Context, folders []string) map[string]int64 {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	sizes := map[string]int64{}
	for _, folder := range folders {
		raw, err := a.read(ctx, http.MethodGet, "/api/experiment/models/"+folder, nil, nil, maxResponseBytes)
		var files []struct {
			Name string
			Size int64
		}
		if err != nil || json.Unmarshal(raw, &files) != nil {
			continue
		}
		for _, f := range slices.Backward(files) { // ComfyUI loads the first file of a name
			sizes[folder+"/"+withSlashes(f.Name)] = f.Size
		}
	}
	return sizes
}
