// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"context"
	"errors"
	"fmt"
	"slices"
)

// errCannotBind marks a failure of the store, as opposed to an invalid request.
var errCannotBind = errors.New("cannot read the input files")

// ReplacedType is the Type of a FileRef that names the content of an overwritten upload. Its Name is the
// content's digest. Only pins use it: no client can name such a file.
const ReplacedType = "replaced"

// StoredFile is a name together with the content that it had at one time.
type StoredFile struct {
	File FileRef `json:"file"`
	// Digest is the SHA-256 of the content, in hexadecimal. In a binding it is empty if the farm has given
	// the name out but cannot supply the content to this prompt.
	Digest string `json:"sha256,omitzero"`
	Size   int64  `json:"size,omitzero"`  // in bytes
	Owner  string `json:"owner,omitzero"` // opaque; empty: shared
}

// IsUsableBy reports whether a prompt of the given owner may have the file as an input.
func (f StoredFile) IsUsableBy(owner string) bool { return f.Owner == "" || f.Owner == owner }

// Binding ties one input of a node to the content that its stored files had when the prompt was accepted.
type Binding struct {
	Node  string `json:"node"`
	Input string `json:"input"`
	// Member is the member that holds the name, if the input is an object.
	Member string `json:"member,omitzero"`
	// IsWorkerFile is true for a worker's own file, whose name the farm has not given out.
	IsWorkerFile bool `json:"worker_file,omitzero"`
	// IsFolder is true if the input names a folder. Otherwise Files has one element.
	IsFolder bool         `json:"folder,omitzero"`
	Files    []StoredFile `json:"files"`
}

// FileStore is the part of Backend that identifies files by content.
type FileStore interface {
	// Bind returns the current content of the stored files that p names, as far as p.Owner may use them.
	// It considers the nodes that lead to p.Outputs, or all nodes if there are no outputs.
	Bind(ctx context.Context, p *Prompt) ([]Binding, error)
	// HasFolder reports whether Bind would bind the value of an input as a folder, for a prompt of the given owner.
	HasFolder(ctx context.Context, input, value, owner string) bool
	// Stat describes a stored file. The error matches fs.ErrNotExist if it is not stored. It may read a blob.
	Stat(ctx context.Context, f FileRef) (StoredFile, error)
	// AbandonResults lets the results of prompts be evicted without a download, unless another prompt has them too.
	// It does not wait.
	AbandonResults(promptIDs ...string)
	// RetryWhenFull calls write, which stores a blob of about size bytes, and returns its last error. While
	// the blob store is full and evicting old files can help, it evicts them and calls write again.
	RetryWhenFull(ctx context.Context, size int64, write func() error) error
}

// bind records the digests of the input files of a prompt that is about to be accepted.
func (s *Server) bind(ctx context.Context, p *Prompt) (err error) {
	if p.Bindings, err = s.files.Bind(ctx, p); err != nil {
		return fmt.Errorf("%w: %w", errCannotBind, err)
	}
	p.IsBound = true
	return checkOwnership(p)
}

// boundFiles returns the files that the bindings must pin: each name, and its content in case the name is overwritten.
func boundFiles(bindings []Binding) (files []FileRef) {
	for _, b := range bindings {
		for _, f := range b.Files {
			if f.Digest != "" {
				files = append(files, f.File, FileRef{Type: ReplacedType, Name: f.Digest})
			}
		}
	}
	return files
}

// bindBatch records the digests of the files that the varied values of a batch name. The first variation
// is bound already.
func (s *Server) bindBatch(ctx context.Context, d *batchDefinition) error {
	if !d.Prompt.IsBound {
		return nil
	}
	nodes, err := readObject(d.Prompt.Graph)
	if err != nil {
		return err
	}
	files := newFileFinder(s.cfg.Backend)
	d.Bindings = make([]map[int][]Binding, len(d.Axes))
	for axis, a := range d.Axes {
		d.Prompt.Bindings = slices.DeleteFunc(d.Prompt.Bindings, func(b Binding) bool { return b.Node == a.Node && b.Input == a.Name })
		d.Bindings[axis] = map[int][]Binding{}
		n, err := readObject(firstOf(nodes, a.Node))
		if err != nil {
			return err
		}
		for i, value := range a.Values {
			if value.Kind() != '"' {
				continue
			}
			one := Prompt{Owner: d.Prompt.Owner, Choices: d.Choices[axis][i]}
			one.Graph = []byte(fields(a.Node, n.With("inputs", fields(a.Name, value).JSON())).JSON())
			if slices.Contains(d.Prompt.Outputs, a.Node) {
				one.Outputs = []string{a.Node}
			}
			if err := s.bind(ctx, &one); err != nil {
				return err
			}
			if err := files.bindWorkerFiles(ctx, &one); err != nil {
				return err
			}
			if len(one.Bindings) > 0 {
				d.Bindings[axis][i] = one.Bindings
			}
		}
	}
	return nil
}

// bindings returns the bindings of one prompt of a batch.
func (d *batchDefinition) bindings(index int) []Binding {
	all := slices.Clone(d.Prompt.Bindings)
	for axis, at := range d.variations.Positions(index) {
		if axis < len(d.Bindings) { // a batch whose prompt is not bound has none
			all = append(all, d.Bindings[axis][at]...)
		}
	}
	return all
}
