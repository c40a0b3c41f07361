// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"encoding/json"
	"io"
	"path/filepath"
	"strings"

	"github.com/distorch/distorch/agent/content"
	"github.com/distorch/distorch/internal/base/wholefile"
)

// fileListName is the file that describes a copy's files, so that cached pieces can be read
// without another node.
const fileListName = "files.json"

// fileList describes a model's files as other nodes report them.
type fileList struct {
	Names   []string        `json:"names"` // that they have here
	Sizes   []uint64        `json:"sizes"`
	Digests []byte          `json:"digests"`
	Blocks  []content.Block `json:"blocks,omitempty"` // of their content; empty: not known
}

// readFileList returns the cached file list for a checksum id or its prefix, or nil.
func (s *Shelf) readFileList(id string) (names []string, sums *content.Sums, known *content.Content) {
	b, err := wholefile.Read(filepath.Join(s.folder(id), fileListName))
	var x fileList
	if err != nil || json.Unmarshal(b, &x) != nil {
		return nil, nil, nil
	}
	names, err = safeNames(x.Names)
	if err != nil {
		return nil, nil, nil
	}
	if sums, err = content.DecodeSums(len(names), x.Sizes, x.Digests); err != nil || !strings.HasPrefix(sums.ID(), id) {
		return nil, nil, nil
	}
	if len(x.Blocks) > 0 {
		known = content.Of(x.Blocks, sums)
	}
	return names, sums, known
}

// writeFileList saves the file list unless it exists.
func (x *cacheEntry) writeFileList() error {
	if names, _, _ := x.cache.readFileList(x.sums.ID()); names != nil {
		return nil
	}
	t := fileList{Names: x.names}
	t.Sizes, t.Digests = x.sums.Encode()
	if x.known != nil {
		t.Blocks = x.known.Blocks
	}
	return wholefile.Write(filepath.Join(x.dir, fileListName), wholefile.Private, func(w io.Writer) error { return json.NewEncoder(w).Encode(t) })
}
