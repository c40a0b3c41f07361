// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"time"
)

// maxLocateTime limits how long one prompt or batch waits for workers' answers about their own files.
const maxLocateTime = 5 * time.Second

// maxConfirmTime limits the further wait for files that no worker is known to have. The validation depends on those.
const maxConfirmTime = 30 * time.Second

// FileLocator is the part of Backend that asks workers for their own files, which their menus may not list.
type FileLocator interface {
	// LocateFile asks all connected workers for a file that the farm does not store, and records the answers
	// for Check and ReserveOn. It reports false only if no worker can have the file: a worker that has not
	// answered when ctx or a short timeout ends may have it.
	LocateFile(ctx context.Context, f FileRef) bool
	// ConfirmFile waits for the answers that LocateFile has not received, until a worker has the file or ctx ends.
	// It reports false only if no worker can have the file.
	ConfirmFile(ctx context.Context, f FileRef) bool
	// BindWorkerFiles returns the current content of the workers' own files that p names outside p.Bindings.
	// It omits a file whose content is not known when ctx or a short timeout ends. The backend checks that
	// file when p starts. The error matches ErrAmbiguousFile if workers that could run p differ in a file.
	BindWorkerFiles(ctx context.Context, p *Prompt) ([]Binding, error)
}

// ErrAmbiguousFile means that workers have different files under the name of an input.
var ErrAmbiguousFile = errors.New("ambiguous input file")

// fileFinder finds the input files of one submission. It asks the workers at most once for each file.
// It is not safe for concurrent use.
type fileFinder struct {
	backend   Backend
	found     map[FileRef]bool // answers of LocateFile
	remaining time.Duration    // of maxLocateTime
	confirmed time.Duration    // spent in ConfirmFile
}

func newFileFinder(backend Backend) *fileFinder {
	return &fileFinder{backend: backend, found: map[FileRef]bool{}, remaining: maxLocateTime}
}

// has reports whether the farm stores f or a worker may have it.
func (d *fileFinder) has(ctx context.Context, f FileRef) bool {
	mayExist := d.locate(ctx, f)
	if isKnown := d.backend.HasFile(f); isKnown || !mayExist {
		return isKnown
	}
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, maxConfirmTime-d.confirmed)
	defer cancel()
	d.found[f] = d.backend.ConfirmFile(ctx, f)
	d.confirmed += time.Since(began)
	return d.found[f]
}

// locateChoices asks the workers for all files that a prompt names, including those that validation found in a menu.
func (d *fileFinder) locateChoices(ctx context.Context, choices []Choice) {
	for _, c := range choices {
		if f, err := ParseFileName(c.Value, "input"); c.File && err == nil {
			d.locate(ctx, f)
		}
	}
}

func (d *fileFinder) locate(ctx context.Context, f FileRef) bool {
	if fileOwner(ctx) != "" && f.Type != "input" { // a worker's results may belong to other clients
		return false
	}
	if found, isAsked := d.found[f]; isAsked {
		return found
	}
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, d.remaining)
	defer cancel()
	d.found[f] = d.backend.LocateFile(ctx, f)
	d.remaining -= time.Since(began)
	return d.found[f]
}

// bindWorkerFiles adds the workers' own files to the bindings of a prompt.
func (d *fileFinder) bindWorkerFiles(ctx context.Context, p *Prompt) error {
	if !p.IsBound || d.remaining <= 0 {
		return nil
	}
	began := time.Now()
	ctx, cancel := context.WithTimeout(ctx, d.remaining)
	defer cancel()
	bindings, err := d.backend.BindWorkerFiles(ctx, p)
	p.Bindings = append(p.Bindings, bindings...)
	d.remaining -= time.Since(began)
	return err
}
