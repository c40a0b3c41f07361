// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"errors"
	"fmt"
	"path"
	"regexp"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// An input goes to a worker under the client's name, so that nodes and saved metadata see that name. If the
// worker has other content there, the input is relocated to "distorch-inputs/HASH/NAME", where HASH depends on
// the content. A folder is always relocated, because the worker's folder may hold further files.
// A loader that accepts only the files of its menu gets "distorch-inputs-HASH-NAME" instead.
const relocatedFolder = "distorch-inputs"

// relocation matches the part that relocating adds to a path, dotSeparator and a worker's tag.
var relocation = regexp.MustCompile(relocatedFolder + `(?:/|-|\\\\)[0-9a-f]{16}(?:/|-|\\\\)|` + dotSeparator + `|` + workerTagPattern)

// maxStoreFailures is how often a run tries one operation while the blob store is reachable.
const maxStoreFailures = 3

// isRelocated reports whether a name on a worker is that of a relocated input.
func isRelocated(f file) bool {
	return strings.HasPrefix(path.Join(f.Subfolder, f.Name), relocatedFolder)
}

// relocate returns the name on the worker for a file whose content has the given identity. The hash includes
// the worker's name, because two ComfyUIs may share one input folder.
func (c copier) relocate(f file, identity string, isFlat bool) file {
	f = c.storableName(f)
	hash := filestore.ShortHash(c.registration.Name + " " + identity)
	if isFlat && f.Subfolder == "" {
		f.Name = relocatedFolder + "-" + hash + "-" + f.Name
		return c.storableName(f)
	}
	f.Subfolder = path.Join(relocatedFolder, hash, f.Subfolder)
	return f
}

// placedInput is a bound file under its name on the worker.
type placedInput struct {
	at         file
	file       comfy.StoredFile
	isInFolder bool // a node that loads a folder does not fail if this file is missing
}

// placement records under which names the worker has the bound files, compactly enough for a checkpoint.
type placement struct {
	Relocated []int `json:"relocated,omitempty"` // positions of bindings
	IsFlat    bool  `json:"flat,omitzero"`       // see copier.relocate
}

// nameOn returns the worker's name for one file of a binding. identity is empty unless the file is relocated.
func (c copier) nameOn(b comfy.Binding, f file, identity string, isFlat bool) file {
	if !b.IsFolder { // a changed name could change the order of a folder's files
		f.Name = separateDots(f.Name)
	}
	switch {
	case identity != "":
		return c.relocate(f, identity, isFlat && !b.IsFolder)
	case b.IsWorkerFile:
		return f
	}
	return c.storableName(f)
}

// identityOf returns a hash of the names and contents of a binding's files.
func identityOf(b comfy.Binding) string {
	var identity strings.Builder
	for _, f := range b.Files {
		fmt.Fprintf(&identity, "%q %s ", filestore.PathOf(f.File), f.Digest)
	}
	return filestore.ShortHash(identity.String())
}

// restorePlaced sets the inputs of an adopted run from its placement.
func (r *run) restorePlaced() {
	for i, b := range r.prompt.Bindings {
		identity := ""
		if slices.Contains(r.placement.Relocated, i) {
			identity = identityOf(b)
		}
		for _, f := range b.Files {
			r.placed = append(r.placed, placedInput{r.copier().nameOn(b, f.File, identity, r.placement.IsFlat), f, b.IsFolder})
		}
	}
}

// sendInputs makes the worker hold the bound files of the nodes in g, and returns g with the worker's names.
func (r *run) sendInputs(ctx context.Context, g graph, isFlat bool) (graph, error) {
	bindings := r.prompt.Bindings
	if !r.prompt.IsBound {
		err := r.retryStore(ctx, func() (err error) {
			if bindings, err = r.pool.Bind(ctx, r.prompt); err != nil {
				return storeError{err}
			}
			return nil
		})
		if err != nil {
			return g, inputError(ctx, comfy.Binding{}, g, "", err)
		}
	}
	late, err := r.bindLateFiles(ctx, g, bindings)
	if err != nil {
		return g, err
	}
	r.placed, r.placement = nil, placement{IsFlat: isFlat}
	g, r.isRenamed = g.separatePrefixDots()
	if bindings = slices.Concat(bindings, late); len(bindings) == 0 {
		return g, nil
	}
	g = g.clone()
	for i, b := range bindings {
		n, ok := g.nodes[b.Node]
		if !ok { // it belongs to another part of a split prompt
			continue
		}
		value := n.boundText(b)
		placed, err := r.sendBinding(ctx, g, b, value, isFlat)
		if err != nil {
			return g, err
		}
		if placed != value {
			n.setBoundText(b, placed)
			r.isRenamed = true
		}
		if isRelocated(r.placed[len(r.placed)-1].at) {
			r.placement.Relocated = append(r.placement.Relocated, i)
		}
	}
	return g, nil
}

// sendBinding sends the files of one input, and returns the value that names them on the worker.
func (r *run) sendBinding(ctx context.Context, g graph, b comfy.Binding, value string, isFlat bool) (string, error) {
	c := r.copier()
	for _, f := range b.Files {
		if f.Digest == "" {
			return "", lostInput(b, g, filestore.PathOf(f.File), "it was evicted, lost, or belongs to another client")
		}
	}
	id := identityOf(b)
	var at file
	for _, f := range b.Files {
		err := r.retryStore(ctx, func() (err error) {
			at, err = c.place(ctx, b, f, id, isFlat)
			return err
		})
		if b.IsWorkerFile && filestore.IsLost(err) {
			return "", lostInput(b, g, filestore.PathOf(f.File), "worker "+r.Worker()+" does not have the content that it had when the prompt was accepted")
		}
		if err != nil {
			return "", inputError(ctx, b, g, filestore.PathOf(f.File), err)
		}
		r.placed = append(r.placed, placedInput{at, f, b.IsFolder})
	}
	if b.IsFolder {
		folder, _ := inputFolder(value)
		trailing := value[len(strings.TrimRight(value, `/\`)):]
		return c.relocate(file{Type: kindInput, Subfolder: folder, Name: "x"}, id, false).Subfolder + strings.ReplaceAll(trailing, `\`, "/"), nil
	}
	if at == b.Files[0].File && !strings.Contains(value, `\`) {
		return value, nil
	}
	return formatAnnotated(at, value), nil
}

// place makes the worker hold one file of a binding, and returns its name there.
func (c copier) place(ctx context.Context, b comfy.Binding, f comfy.StoredFile, identity string, isFlat bool) (file, error) {
	at := c.nameOn(b, f.File, "", false)
	switch {
	case b.IsWorkerFile: // a copy under that name would later count as the worker's own
		if state, err := c.compare(ctx, at, f, false); state == copyEqual || err != nil {
			return at, err
		}
	case !b.IsFolder && f.Owner == "": // see owner.go
		if isThere, err := c.offer(ctx, at, f); isThere || err != nil {
			return at, err
		}
	}
	at = c.nameOn(b, f.File, identity, isFlat)
	return at, c.supply(ctx, at, f)
}

// inputError fails the prompt if the store cannot supply a file. Any other error is the worker's.
func inputError(ctx context.Context, b comfy.Binding, g graph, name string, err error) error {
	if _, ok := errors.AsType[storeError](err); ok && ctx.Err() == nil {
		return lostInput(b, g, name, err.Error())
	}
	if _, ok := errors.AsType[*statusError](err); ok && !isGatewayRefusal(err) {
		refused := newRefusal(err)
		refused.Message = fmt.Sprintf("cannot send the input file %s: %s", name, refused.Message)
		return refused
	}
	return fmt.Errorf("send the input file %s: %w", name, err)
}

func lostInput(b comfy.Binding, g graph, name, reason string) error {
	return &comfy.PromptError{
		Node: b.Node, NodeType: g.nodes[b.Node].class, Type: "InputLost",
		Message: fmt.Sprintf("The input file %s is not available: %s. Upload it and send the prompt again.", name, reason),
	}
}

// recheckInputs returns an error if an input has changed on the worker since it was sent, so that an output
// may come from other bytes.
func (r *run) recheckInputs(ctx context.Context) error {
	for _, in := range r.placed {
		var state copyState
		err := r.retryWorker(ctx, func() (err error) {
			if state, err = r.copier().compare(ctx, in.at, in.file, false); err == nil && state == copyUnknown {
				return fmt.Errorf("it does not serve its copy of the input file %s", filestore.PathOf(in.file.File))
			}
			return err
		})
		if err != nil {
			return err
		}
		if state == copyDifferent || state == copyAbsent && in.isInFolder {
			return fmt.Errorf("its copy of the input file %s was overwritten or deleted during the prompt", filestore.PathOf(in.file.File))
		}
	}
	return nil
}

// retryStore repeats op after a storeError that may pass: until the prompt is interrupted while the whole store
// is unreachable, and otherwise a few times. An outage thus delays a prompt, and does not count as a lost worker.
func (r *run) retryStore(ctx context.Context, op func() error) error {
	defer r.sink.ReportStall(nil)
	for waits, failures := 0, 0; ; waits++ {
		err := op()
		_, isStore := errors.AsType[storeError](err)
		if !errors.Is(err, blobstore.ErrUnreachable) {
			failures++
		}
		if !isStore || filestore.IsLost(err) || errors.Is(err, blobstore.ErrFull) || errors.Is(err, blobstore.ErrBadKey) ||
			errors.Is(err, errKeepsFailing) || failures >= maxStoreFailures {
			return err
		}
		if waits == 0 {
			r.worker.log.Warn("a prompt waits for the blob store", "prompt_id", r.prompt.ID, "error", err)
		}
		r.sink.ReportStall(err)
		if err := r.pause(ctx, filestore.RetryInterval); err != nil {
			return err
		}
	}
}

// pause waits before a retry. It returns an error if the prompt is interrupted or ctx ends.
func (r *run) pause(ctx context.Context, d time.Duration) error {
	select {
	case <-time.After(d):
		return nil
	case <-r.halted:
		return comfy.ErrInterrupted
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}
