// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package checkpoint

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"slices"

	"github.com/distorch/distorch/internal/base/fileid"
)

// Stamp detects changes to a checkpoint on disk without reading its content.
type Stamp []FileStamp // one per part, in order

// FileStamp is the file system's metadata of one file.
type FileStamp struct {
	Path     string `json:"path"`
	Bytes    int64  `json:"bytes"`
	Modified int64  `json:"modified"`        // nanoseconds since 1970
	Inode    uint64 `json:"inode,omitempty"` // 0 if the system has none
	// Changed is the time of the last change to the file or its metadata (ctime). Unlike Modified, it cannot be
	// set back by a program that copies files. It is 0 if the system does not report it.
	Changed int64 `json:"changed,omitempty"`
}

// StampOf returns the stamp of all parts of the checkpoint that begins at path.
func StampOf(path string) (Stamp, error) {
	parts := Parts(path)
	if len(parts) == 0 {
		parts = []string{path}
	}
	out := make(Stamp, len(parts))
	for i, p := range parts {
		info, err := os.Stat(p)
		if err != nil {
			return nil, err
		}
		out[i] = FileStamp{Path: p, Bytes: info.Size(), Modified: info.ModTime().UnixNano()}
		out[i].Inode, out[i].Changed = fileid.Read(p, info)
	}
	return out, nil
}

// Bytes returns the size of all parts.
func (s Stamp) Bytes() (n int64) {
	for _, f := range s {
		n += f.Bytes
	}
	return n
}

// Equal reports whether both stamps are identical in every field.
func (s Stamp) Equal(t Stamp) bool { return slices.Equal(s, t) }

// ChangedError reports that a checkpoint's file has changed since it was opened.
type ChangedError struct {
	Path string
	What string // "it was removed"
}

func (e *ChangedError) Error() string {
	return fmt.Sprintf("%s was changed while it was in use: %s; it is read again when it stops changing", e.Path, e.What)
}

// Check returns a *ChangedError if a file was removed, replaced, resized or written to. Its owner, mode and links
// may change.
func (s Stamp) Check() error {
	for _, was := range s {
		info, err := os.Stat(was.Path)
		if errors.Is(err, fs.ErrNotExist) {
			return &ChangedError{was.Path, "it was removed"}
		}
		if err != nil {
			return err
		}
		inode, _ := fileid.Read(was.Path, info)
		switch {
		case inode != was.Inode:
			return &ChangedError{was.Path, "it was replaced by another file"}
		case info.Size() != was.Bytes:
			return &ChangedError{was.Path, fmt.Sprintf("it had %d bytes and has %d", was.Bytes, info.Size())}
		case info.ModTime().UnixNano() != was.Modified:
			return &ChangedError{was.Path, "it was written to"}
		}
	}
	return nil
}
