// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package coordinator

import (
	"context"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/copier"
	"github.com/distorch/distorch/store"
)

// CopyProgress sums up the files that a node is copying or is about to copy.
type CopyProgress = copier.Progress

// RequestCopies starts background copies of the files with these ids to a node, and loads nothing. It may be repeated.
// Its errors are gRPC status errors.
func (c *Coordinator) RequestCopies(ctx context.Context, node string, files []string) error {
	st, id, err := c.readWithNode(ctx, node)
	if err != nil {
		return err
	}
	if len(files) > copier.MaxRequestFiles {
		return toStatus(invalid("the request has %d files; the limit is %d", len(files), copier.MaxRequestFiles))
	}
	if i := slices.IndexFunc(files, func(file string) bool { return st.Models[file].Value == nil }); i >= 0 {
		return toStatus(&UnknownError{Kind: kindFile, Name: files[i], Advice: "give a file's id, as GET /v1/files lists it"})
	}
	isNew, err := copier.Request(ctx, c.cfg.Store, st, id, files)
	if !isNew {
		return toStatus(err)
	}
	for _, file := range files {
		// A copy starts when its source is hashed, and an agent hashes the files whose headers were read first.
		_, _ = c.headers.header(ctx, st, file) // Without that, the copy only starts later.
	}
	return nil
}

// ReadCopyProgress returns the progress of the copies to a node. Its errors are gRPC status errors.
func (c *Coordinator) ReadCopyProgress(ctx context.Context, node string) (CopyProgress, error) {
	st, id, err := c.readWithNode(ctx, node)
	if err != nil {
		return CopyProgress{}, err
	}
	return copier.ProgressOf(st, id), nil
}

// readWithNode authorises the caller, and returns the cluster's state and the id of the named node.
func (c *Coordinator) readWithNode(ctx context.Context, name string) (*store.State, string, error) {
	st, err := c.reader.read(ctx)
	if err != nil {
		return nil, "", err
	}
	n, err := findNode(st, name)
	return st, n.GetId(), toStatus(err)
}
