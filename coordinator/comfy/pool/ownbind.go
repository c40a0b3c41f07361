// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"net/http"
	"regexp"
	"slices"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/cut"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// A prompt binds a worker's own file like an upload. At acceptance, the workers that could run the prompt must
// agree on the content. The store keeps a snapshot of it while the prompt is queued, for a worker whose file
// changes or that connects later. A file whose digest is not known in time is bound when the prompt starts.

// fileExtension matches the end of a file's name, but not that of a version such as v1.5.
var fileExtension = regexp.MustCompile(`\.[A-Za-z][A-Za-z0-9]{1,11}$`)

// ownInput is an input that may name a worker's own file.
type ownInput struct {
	textInput
	file file
}

// ownCopy is one worker's version of a file.
type ownCopy struct {
	ownFile
	worker *worker
}

// ownInputs returns the inputs without a binding that may name a worker's own file.
func (p *Pool) ownInputs(pr *comfy.Prompt, g graph, bound []comfy.Binding) (inputs []ownInput) {
	for in := range g.textInputs(pr) {
		f := parseAnnotated(in.value)
		isFile := in.isFileChoice || fileExtension.MatchString(f.Name) && !isModelName(f.Name) && (in.isChoice || mayNameFile(in.name(), ""))
		if !isFile || g.nodes[in.node].class == receiveClass || !p.mayBeOwnFile(f) {
			continue
		}
		isBound := slices.ContainsFunc(bound, func(b comfy.Binding) bool { return b.Node == in.node && b.Input == in.input && b.Member == in.member })
		if !isBound && (pr.Owner == "" || f.Type == kindInput) { // a worker's results may be other clients'
			inputs = append(inputs, ownInput{in, f})
		}
	}
	return inputs
}

// BindWorkerFiles implements comfy.FileLocator.
func (p *Pool) BindWorkerFiles(ctx context.Context, pr *comfy.Prompt) (bindings []comfy.Binding, err error) {
	g, err := parseGraph(pr.Graph)
	if err != nil {
		return nil, err
	}
	for _, in := range p.ownInputs(pr, g, pr.Bindings) {
		p.LocateFile(ctx, in.file)
		copies := p.ownCopies(in.file, p.eligibleWorkers(pr, g, in.node))
		agreed, err := agreedCopy(in, copies)
		if err != nil {
			return nil, err
		}
		if agreed.digest == "" {
			continue
		}
		b := in.binding(agreed.ownFile)
		if err := p.snapshot(ctx, agreed.worker, b.Files[0]); err != nil { // the prompt needs it only if the file changes
			agreed.worker.log.Warn("cannot copy an input file of a comfyui worker", "file", filestore.PathOf(in.file), "error", err)
		}
		bindings = append(bindings, b)
	}
	return bindings, nil
}

// bindLateFiles returns the bindings of the worker's own files that were not bound at acceptance. It waits
// for all workers that could have run the prompt instead.
func (r *run) bindLateFiles(ctx context.Context, g graph, bound []comfy.Binding) (bindings []comfy.Binding, err error) {
	p := r.pool
	for _, in := range p.ownInputs(r.prompt, g, bound) {
		others := slices.DeleteFunc(p.eligibleWorkers(r.prompt, g, in.node), func(w *worker) bool { return w == r.worker })
		if len(others) == 0 {
			continue
		}
		copies, err := p.probeCopies(ctx, r.halted, in.file, []*worker{r.worker}, false)
		if err == nil && len(copies) > 0 {
			copies, err = p.compareCopies(ctx, r.halted, in.file, append([]*worker{r.worker}, others...))
		}
		if err != nil {
			return nil, err
		}
		agreed, err := agreedCopy(in, copies)
		if err != nil {
			return nil, &comfy.PromptError{Node: in.node, NodeType: g.nodes[in.node].class, Type: "InputAmbiguous", Message: err.Error()}
		}
		if agreed.digest != "" {
			bindings = append(bindings, in.binding(agreed.ownFile))
		}
	}
	return bindings, nil
}

// compareCopies is probeCopies with digests of large files only where their sizes cannot show a difference.
func (p *Pool) compareCopies(ctx context.Context, halted <-chan struct{}, f file, workers []*worker) ([]ownCopy, error) {
	copies, err := p.probeCopies(ctx, halted, f, workers, false)
	if _, _, isDifferent := findDifferingCopies(copies); err != nil || isDifferent || len(copies) < 2 || !slices.ContainsFunc(copies, lacksDigest) {
		return copies, err
	}
	return p.probeCopies(ctx, halted, f, workers, true)
}

func lacksDigest(c ownCopy) bool { return c.digest == "" }

func (in ownInput) binding(content ownFile) comfy.Binding {
	return comfy.Binding{
		Node: in.node, Input: in.input, Member: in.member, IsWorkerFile: true,
		Files: []comfy.StoredFile{{File: in.file, Digest: content.digest, Size: content.size}},
	}
}

// eligibleWorkers returns the connected workers on which a node may run: its assigned worker, or those that can
// run the whole prompt, or else all.
func (p *Pool) eligibleWorkers(pr *comfy.Prompt, g graph, id string) []*worker {
	p.mu.Lock()
	defer p.mu.Unlock()
	meta, _ := g.nodes[id].original.Get("_meta")
	if w := p.workers[cut.ReadAssignment(meta).Worker]; w != nil {
		return []*worker{w}
	}
	d := &demand{Prompt: pr}
	able := slices.DeleteFunc(p.liveWorkersLocked(), func(w *worker) bool { return len(p.missing(w, d)) > 0 })
	if len(able) == 0 || len(pr.Assigned) > 0 {
		return p.liveWorkersLocked()
	}
	return able
}

// ownCopies returns the copies of f that the workers' latest probes have found.
func (p *Pool) ownCopies(f file, workers []*worker) (copies []ownCopy) {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, w := range workers {
		if e := w.own.entries[f]; e != nil && e.exists && !e.isOverdue {
			copies = append(copies, ownCopy{e.ownFile, w})
		}
	}
	return copies
}

// probeCopies probes the workers for f, waits for all of them, and returns the copies. With isAnySize, files
// above maxDigestBytes get a digest too. halted is closed by an interrupt, and may be nil.
func (p *Pool) probeCopies(ctx context.Context, halted <-chan struct{}, f file, workers []*worker, isAnySize bool) ([]ownCopy, error) {
	for range 2 { // a probe that is already under way may not compute the digest
		var pending []chan struct{}
		p.mu.Lock()
		for _, w := range workers {
			if !w.live {
				continue
			}
			e := w.ownEntry(f)
			e.isAnySize = e.isAnySize || isAnySize
			if w.queueProbe(f, e); e.done != nil {
				pending = append(pending, e.done)
			}
		}
		p.mu.Unlock()
		for _, done := range pending {
			select {
			case <-done:
			case <-halted:
				return nil, comfy.ErrInterrupted
			case <-ctx.Done():
				return nil, context.Cause(ctx)
			}
		}
		if !isAnySize {
			break
		}
	}
	return p.ownCopies(f, workers), nil
}

// agreedCopy returns a copy with a digest, or the zero value if there is none. The error matches
// comfy.ErrAmbiguousFile if two copies differ.
func agreedCopy(in ownInput, copies []ownCopy) (ownCopy, error) {
	if a, b, ok := findDifferingCopies(copies); ok {
		return ownCopy{}, fmt.Errorf("%w: %s (input %s of node %s) differs between %s and %s; upload the file that you mean, or make the two copies equal",
			comfy.ErrAmbiguousFile, filestore.PathOf(in.file), in.name(), in.node, a, b)
	}
	if i := slices.IndexFunc(copies, func(c ownCopy) bool { return !lacksDigest(c) }); i >= 0 {
		return copies[i], nil
	}
	return ownCopy{}, nil
}

// findDifferingCopies returns the names of two workers whose copies differ, and whether there are such workers.
func findDifferingCopies(copies []ownCopy) (a, b string, ok bool) {
	for i, c := range copies {
		if j := slices.IndexFunc(copies[:i], func(o ownCopy) bool { return o.differsFrom(c.ownFile) }); j >= 0 {
			return copies[j].worker.registration.Name, c.worker.registration.Name, true
		}
	}
	return "", "", false
}

// snapshot stores a worker's file of at most maxDigestBytes, so that the store's OpenBound finds it.
func (p *Pool) snapshot(ctx context.Context, w *worker, f comfy.StoredFile) error {
	if f.Size > maxDigestBytes {
		return nil
	}
	return p.store.Snapshot(ctx, f, func(write func(io.Reader) error) error {
		ctx, stalled, end := copier{worker: w}.transfer(ctx)
		defer end()
		resp, err := w.api.view(ctx, f.File)
		if err != nil {
			return cmp.Or(context.Cause(ctx), err)
		}
		defer resp.Body.Close()
		if resp.StatusCode != http.StatusOK {
			return &statusError{"/api/view", resp.StatusCode, nil}
		}
		return write(&progressReader{resp.Body, stalled, p.cfg.Silence})
	})
}
