// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"errors"
	"slices"
	"sync"

	"github.com/distorch/distorch/model/checkpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// FileError reports that a file changed while a stage was using it.
type FileError struct {
	err  error
	Mark string // of the version before the change
}

func (e *FileError) Error() string { return e.err.Error() }

func (e *FileError) Unwrap() error { return e.err }

// changedFile wraps err in a FileError if it reports a changed file.
func changedFile(err error, file string) error {
	if _, ok := errors.AsType[*checkpoint.ChangedError](err); ok && file != "" {
		return &FileError{err, file}
	}
	return err
}

// InUse records the file versions that this node's stages were loaded from, by deployment.
type InUse struct {
	mu     sync.Mutex
	of     map[string]fileInUse
	broken []string // paths that were found changed or damaged
}

type fileInUse struct {
	epoch uint64
	mark  string
	sums  string // of the model's file; empty: not known
	stamp checkpoint.Stamp
}

// Opened records the files that a plan's stages were loaded from.
func (r *InUse) Opened(p *pb.Plan, from *Source, stamp checkpoint.Stamp) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.of == nil {
		r.of = map[string]fileInUse{}
	}
	r.of[p.Deployment] = fileInUse{p.Epoch, from.announced, from.Version.Sums, stamp}
}

// Loaded returns the mark and the sums of the file that a plan's stages were loaded from.
func (r *InUse) Loaded(p *pb.Plan) (mark, sums string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if f := r.of[p.Deployment]; f.epoch == p.Epoch {
		return f.mark, f.sums
	}
	return "", ""
}

// MarkChanged records that a file was found changed or damaged.
func (r *InUse) MarkChanged(path string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !slices.Contains(r.broken, path) {
		r.broken = append(r.broken, path)
	}
}

// Check returns why a plan's stages can no longer read their files, or nil.
func (r *InUse) Check(p *pb.Plan) error {
	r.mu.Lock()
	defer r.mu.Unlock()
	f, ok := r.of[p.Deployment]
	if !ok || f.epoch != p.Epoch || !slices.ContainsFunc(f.stamp, func(s checkpoint.FileStamp) bool { return slices.Contains(r.broken, s.Path) }) {
		return nil
	}
	return changedFile(f.stamp.Check(), f.mark)
}

// Version identifies the bytes of a checkpoint.
type Version struct {
	Mark string // identifies the version of the file on disk
	Sums string // identifies the content, which other files may share; empty if unknown
}

// Same reports whether two checkpoints are known to have the same bytes.
func (b Version) Same(c Version) bool {
	return b.Mark == c.Mark || b.Sums != "" && b.Sums == c.Sums
}
