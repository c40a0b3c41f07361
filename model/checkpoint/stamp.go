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

// Stamp tells a checkpoint on disk from what it was, without reading it.
type Stamp []FileStamp // of its parts, in order

// FileStamp is what the file system says of one file.
type FileStamp struct {
	Path     string `json:"path"`
	Bytes    int64  `json:"bytes"`
	Modified int64  `json:"modified"`        // nanoseconds since 1970
	Inode    uint64 `json:"inode,omitempty"` // 0 where the system has none
	// Changed is when anything of the file was changed, its time included, which
	// programs that copy set back; 0 where the system does not say.
	Changed int64 `json:"changed,omitempty"`
}

// StampOf looks at a checkpoint with all its parts, of which the path is the
// first.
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

// Bytes is the size of all parts.
func (s Stamp) Bytes() (n int64) {
	for _, f := range s {
		n += f.Bytes
	}
	return n
}

// Equal says whether the files are the same ones, untouched in every way.
func (s Stamp) Equal(t Stamp) bool { return slices.Equal(s, t) }

// ChangedError is a checkpoint that is not the one any more that it was when it
// was opened.
type ChangedError struct {
	Path string
	What string // "it was removed"
}

func (e *ChangedError) Error() string {
	return fmt.Sprintf("%s was changed while it was in use: %s; it is read again when it stops changing", e.Path, e.What)
}

// Check looks again: a *ChangedError says what has happened to the files. Their
// owner, mode and links may change.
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
