// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"crypto/rand"
	"io"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// ComfyUI numbers its files without a lock, so two workers with one output or temp folder overwrite each other's
// results. Such workers get a tag of their own at the end of each filename_prefix, which is removed again like a
// relocation. A subfolder would not do, because some node packs create no folder for a prefix.

const (
	workerTagStart = "~distorch-"
	workerTagLen   = 8 // hexadecimal digits
	// workerTagPattern matches the result of worker.tag.
	workerTagPattern = workerTagStart + `[0-9a-f]{8}~`
	// folderProbeTimeout is how long a prompt waits to learn whether a folder is shared. It then assumes so.
	folderProbeTimeout = 2 * time.Second
)

// connectionID identifies one connection to a worker. The next one may be to a process with other folders.
type connectionID struct {
	client  string
	session int
}

// connectionID requires the pool's lock.
func (w *worker) connectionID() connectionID { return connectionID{w.client, w.session} }

// folderProbe is the result of comparing the folders of two workers.
type folderProbe struct {
	own, other connectionID
	isShared   bool
}

// tag returns the text that distinguishes the worker's files from those of others in the same folder.
func (w *worker) tag() string {
	return workerTagStart + filestore.ShortHash(w.registration.Name)[:workerTagLen] + "~"
}

// sharesFolder reports whether two workers share a folder, and whether that is known. The pool's lock is held.
func (w *worker) sharesFolder(other *worker) (isShared, isKnown bool) {
	probe := w.folderProbes[other.registration.Name]
	isKnown = probe.own == w.connectionID() && probe.other == other.connectionID()
	return isKnown && probe.isShared, isKnown
}

// recordFolderProbe requires the pool's lock.
func (w *worker) recordFolderProbe(other *worker, probe folderProbe) {
	if w.folderProbes == nil {
		w.folderProbes = map[string]folderProbe{}
	}
	w.folderProbes[other.registration.Name] = probe
}

// isRunning reports whether the worker may be running a prompt of the farm. A cancelled prompt counts only while the
// worker is connected, because only its answer clears stuck. The pool's lock is held.
func (w *worker) isRunning() bool {
	return w.lease != nil || w.live && w.stuck != "" || w.pool.adoptions[w.registration.Name] > 0
}

// findFolderPeers returns the other workers that share a folder with w. It probes only those that run a prompt,
// because an idle one does so before it starts.
func (w *worker) findFolderPeers(ctx context.Context) (peers []*worker) {
	p := w.pool
	probes := map[*worker]folderProbe{}
	p.mu.Lock()
	for _, other := range p.workers {
		if isShared, isKnown := w.sharesFolder(other); isShared {
			peers = append(peers, other)
		} else if !isKnown && other != w && other.isRunning() {
			probes[other] = folderProbe{own: w.connectionID(), other: other.connectionID()}
		}
	}
	p.mu.Unlock()
	if len(probes) == 0 {
		return peers
	}
	ctx, cancel := context.WithTimeout(ctx, folderProbeTimeout)
	defer cancel()
	content := rand.Text()
	files, writeErr := w.writeProbeFiles(ctx, content)
	var reading sync.WaitGroup
	for other, probe := range probes {
		reading.Go(func() {
			err := writeErr
			if err == nil {
				probe.isShared, err = other.hasProbeFile(ctx, files, content)
			}
			p.mu.Lock()
			defer p.mu.Unlock()
			if err != nil || probe.isShared {
				peers = append(peers, other)
			}
			if err == nil {
				w.recordFolderProbe(other, probe)
				other.recordFolderProbe(w, folderProbe{probe.other, probe.own, probe.isShared})
			}
		})
	}
	reading.Wait()
	return peers
}

// writeProbeFiles writes a hidden file into the worker's output and temp folders.
func (w *worker) writeProbeFiles(ctx context.Context, content string) (files []file, err error) {
	for _, kind := range []string{kindOutput, kindTemp} {
		f := file{Type: kind, Name: ".distorch-probe-" + filestore.ShortHash(w.registration.Name)}
		if _, err := w.api.upload(ctx, "/api/upload/image", f, true, nil, strings.NewReader(content)); err != nil {
			return nil, err
		}
		files = append(files, f)
	}
	return files, nil
}

// hasProbeFile reports whether the worker has one of the files with the given content.
func (w *worker) hasProbeFile(ctx context.Context, files []file, content string) (bool, error) {
	for _, f := range files {
		resp, err := w.api.view(ctx, f)
		if err != nil {
			return false, err
		}
		found, err := io.ReadAll(io.LimitReader(resp.Body, maxErrorBytes))
		closeBody(resp)
		switch {
		case err != nil || string(found) == content:
			return err == nil, err
		case resp.StatusCode != http.StatusOK && resp.StatusCode != http.StatusNotFound:
			return false, &statusError{"/api/view", resp.StatusCode, found}
		}
	}
	return false, nil
}

// separateResults returns g with file names that no other worker's running prompt can use. If the names of a node
// cannot be tagged, it waits until no worker with the same folder runs a prompt with untagged names.
func (r *run) separateResults(ctx context.Context, g graph) (graph, error) {
	p := r.pool
	mayCollide := func(w *worker) bool { return w.isRunning() && (w.lease == nil || !w.lease.avoidsCollisions) }
	for {
		peers := r.worker.findFolderPeers(ctx)
		tagged, isComplete := g, false
		if len(peers) > 0 {
			p.mu.Lock()
			classes, models := r.worker.classes, r.worker.inventory
			p.mu.Unlock()
			tagged, isComplete = g.tagPrefixes(r.prompt.Outputs, r.worker.tag(), func(n node) bool { return g.maySaveModel(n, classes, models) })
		}
		p.mu.Lock()
		mustWait := !isComplete && slices.ContainsFunc(peers, mayCollide)
		if avoids := isComplete || mustWait; avoids != r.avoidsCollisions {
			r.avoidsCollisions = avoids
			p.notify()
		}
		changed := p.changed
		p.mu.Unlock()
		if !mustWait {
			r.isRenamed = r.isRenamed || len(peers) > 0
			return tagged, nil
		}
		select {
		case <-changed:
		case <-r.halted:
			return g, comfy.ErrInterrupted
		case <-ctx.Done():
			return g, context.Cause(ctx)
		}
	}
}

// tagPrefixes returns g with a tag at the end of the filename_prefix of each output. isComplete is false if an output
// gets its file name from a link or from another input, or if keepsName reports that its file must not be renamed.
func (g graph) tagPrefixes(outputs []string, tag string, keepsName func(node) bool) (_ graph, isComplete bool) {
	g, isComplete = g.clone(), true
	for _, id := range outputs {
		inputs := g.nodes[id].inputs
		prefix := strings.TrimRight(inputs.Text("filename_prefix"), `/\`)
		if strings.Trim(baseName(prefix), ".") != "" && !keepsName(g.nodes[id]) {
			inputs.Set("filename_prefix", quote(prefix+tag))
		} else if slices.ContainsFunc(inputs.Names(), mayNameResult) {
			isComplete = false
		}
	}
	return g, isComplete
}

// maySaveModel reports whether an output node receives a model, or saves into a model folder. Such a node reports no
// file, so a tag would stay in the name by which later prompts load it.
func (g graph) maySaveModel(n node, classes map[string]class, models inventory) bool {
	for _, m := range n.inputs.Members() {
		from, slot, isLink := parseLink(m.Value)
		if types := classes[g.nodes[from].class].outputs; isLink && slot >= 0 && slot < len(types) && containsAny(types[slot], "MODEL", "CLIP", "VAE", "LORA", "CONTROL_NET", "CONDITIONING") {
			return true
		}
	}
	folder, _, hasFolder := strings.Cut(withSlashes(n.inputs.Text("filename_prefix")), "/")
	return hasFolder && models.hasFolder(folder)
}

// mayNameResult reports whether an input of an output node may choose the name of a saved file.
func mayNameResult(input string) bool {
	return containsAny(strings.ToLower(input), "file", "prefix", "path", "name")
}
