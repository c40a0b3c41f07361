// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"fmt"
	"path"
	"slices"
	"strings"

	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// parallelBinds is the number of records of one folder that are read at a time.
const parallelBinds = 16

// Stat implements comfy.FileStore.
func (p *Pool) Stat(ctx context.Context, f comfy.FileRef) (comfy.StoredFile, error) {
	return p.store.Stat(ctx, f)
}

// AbandonResults implements comfy.FileStore.
func (p *Pool) AbandonResults(promptIDs ...string) { p.store.AbandonResults(promptIDs...) }

// RetryWhenFull implements comfy.FileStore.
func (p *Pool) RetryWhenFull(ctx context.Context, size int64, write func() error) error {
	return p.store.RetryWhenFull(ctx, func() (int64, error) { return size, write() })
}

// Bind implements comfy.FileStore. Node packs take the names of files and folders as plain text. If the
// class does not declare an input as a file, Bind therefore guesses from the input's name.
func (p *Pool) Bind(ctx context.Context, pr *comfy.Prompt) (bindings []comfy.Binding, err error) {
	g, err := parseGraph(pr.Graph)
	if err != nil {
		return nil, err
	}
	for in := range g.textInputs(pr) {
		b := comfy.Binding{Node: in.node, Input: in.input, Member: in.member}
		if in.isFileChoice || mayNameFile(in.name(), in.value) {
			b.Files, err = p.bindFile(ctx, in.value, pr.Owner)
		}
		if err == nil && b.Files == nil && mayNameFolder(in.name()) && !slices.Contains(pr.Outputs, in.node) {
			b.IsFolder = true
			b.Files, err = p.bindFolder(ctx, in.value, pr.Owner)
		}
		if err != nil {
			return nil, fmt.Errorf("input %s of node %s: %w", in.name(), in.node, err)
		}
		if len(b.Files) > 0 {
			bindings = append(bindings, b)
		}
	}
	return append(bindings, denyWorkerCopies(pr, g, bindings)...), nil
}

// upstream returns the given nodes and all that they depend on.
func (g graph) upstream(ids []string) map[string]bool {
	found := map[string]bool{}
	for pending := slices.Clone(ids); len(pending) > 0; {
		id := pending[len(pending)-1]
		pending = pending[:len(pending)-1]
		n, ok := g.nodes[id]
		if !ok || found[id] {
			continue
		}
		found[id] = true
		for _, m := range n.inputs.Members() {
			if from, _, isLink := parseLink(m.Value); isLink {
				pending = append(pending, from)
			}
		}
	}
	return found
}

// mayNameFile reports whether a text input may name a file to read. A bound input can be rewritten for the
// worker, so a text to encode or the name of a result must never count.
func mayNameFile(input, value string) bool {
	input = strings.ToLower(input)
	if containsAny(input, "prefix", "suffix") {
		return false
	}
	if containsAny(input, "file", "path", "image", "video", "audio") && !strings.HasSuffix(input, "prompt") {
		return true
	}
	isText := containsAny(input, "prompt", "caption") || strings.HasPrefix(input, "text") && !strings.HasPrefix(input, "texture")
	return !isText && path.Ext(value) != ""
}

// mayNameFolder reports whether a text input may name a folder to read.
func mayNameFolder(input string) bool {
	input = strings.ToLower(input)
	isFolder := containsAny(input, "directory", "folder", "path", "_dir") || input == "dir"
	return isFolder && !containsAny(input, "output", "save", "prefix")
}

func containsAny(s string, parts ...string) bool {
	return slices.ContainsFunc(parts, func(part string) bool { return strings.Contains(s, part) })
}

// bindFile returns the one file that a value names, or nil if the name is not the farm's.
func (p *Pool) bindFile(ctx context.Context, value, owner string) ([]comfy.StoredFile, error) {
	f, err := comfy.ParseFileName(value, kindInput)
	if err != nil {
		return nil, nil //nolint:nilerr // the value is not a name
	}
	unavailable := []comfy.StoredFile{{File: f}}
	bound, err := p.store.Identify(ctx, f, true)
	switch {
	case err == nil && bound.IsUsableBy(owner):
		return []comfy.StoredFile{bound}, nil
	case err == nil:
		return []comfy.StoredFile{{File: f, Owner: bound.Owner}}, nil
	case !filestore.IsLost(err):
		return nil, err
	}
	if isIssued, err := p.store.CheckIssued(ctx, f); err != nil || !isIssued && !isRelocated(f) {
		return nil, err
	}
	return unavailable, nil
}

// inputFolder returns the subfolder of the input folder that a value names, and whether it is a valid name.
func inputFolder(value string) (string, bool) {
	f, err := comfy.ParseFileName(strings.TrimRight(value, `/\`), kindInput)
	return path.Join(f.Subfolder, f.Name), err == nil && f.Type == kindInput
}

// HasFolder implements comfy.FileStore. It reports true after an error, which Bind then returns.
func (p *Pool) HasFolder(ctx context.Context, input, value, owner string) bool {
	if !mayNameFolder(input) {
		return false
	}
	files, err := p.bindFolder(ctx, value, owner)
	return len(files) > 0 || err != nil
}

// bindFolder returns the owner's and the shared uploads at or below the folder that a value names.
func (p *Pool) bindFolder(ctx context.Context, value, owner string) ([]comfy.StoredFile, error) {
	folder, ok := inputFolder(value)
	if !ok {
		return nil, nil
	}
	if err := p.store.AwaitIndex(ctx, file{Type: kindInput, Name: path.Base(folder)}); err != nil {
		return nil, err
	}
	names := p.store.FilesBelow(folder)
	files := make([]comfy.StoredFile, len(names))
	g, ctx := errgroup.WithContext(ctx)
	g.SetLimit(parallelBinds)
	for i, f := range names {
		g.Go(func() (err error) {
			if files[i], err = p.store.Identify(ctx, f, true); filestore.IsLost(err) {
				files[i], err = comfy.StoredFile{File: f}, nil
			}
			return err
		})
	}
	if err := g.Wait(); err != nil {
		return nil, err
	}
	return slices.DeleteFunc(files, func(f comfy.StoredFile) bool { return !f.IsUsableBy(owner) }), nil
}
