// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package offload

import (
	"context"

	"github.com/distorch/distorch/model/checkpoint"
	"github.com/distorch/distorch/model/tensor"
)

// File reads one block's stored bytes from a checkpoint, laid out by spans. The
// checkpoint is its opener's.
type File struct {
	file    checkpoint.File
	spans   []checkpoint.Span
	bytes   tensor.Bytes
	workers int
	stamp   checkpoint.Stamp
}

// NewFile returns a reader that uses the given number of concurrent reads. Reads fail once the
// files no longer match the stamp. An empty stamp always matches.
func NewFile(f checkpoint.File, stamp checkpoint.Stamp, spans []checkpoint.Span, bytes tensor.Bytes, workers int) *File {
	return &File{file: f, spans: spans, bytes: bytes, workers: workers, stamp: stamp}
}

// Bytes is the length of the block.
func (f *File) Bytes() tensor.Bytes { return f.bytes }

// Read fills dst[:Bytes()] and leaves the gaps between spans unchanged. It returns a
// *checkpoint.ChangedError if the file changed before or during the read.
func (f *File) Read(ctx context.Context, dst []byte) error {
	err := checkpoint.ReadArena(ctx, f.file, dst[:f.bytes], f.spans, f.workers)
	if changed := f.stamp.Check(); changed != nil {
		return changed // which explains a read that failed
	}
	return err
}

// Close leaves the checkpoint open.
func (f *File) Close() error { return nil }
