// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"crypto/sha256"
	"fmt"
	"path/filepath"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/distorch/distorch/model/checkpoint"
	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// A job can name a file that only this node has. No copy of it exists that could differ, so its id covers the
// file's path, size, times and inode instead of its content. The job therefore does not wait for a hash.

const (
	offerPrefix = "offer:"
	// maxOfferedFiles limits a list, as the node pack limits its menus.
	maxOfferedFiles = 20_000
)

// ListOffered returns the files in the node's model folders. If there are names, it returns only the files that have
// one of them and still exist, with their ids.
func (m *Manager) ListOffered(names []string) (out []*pb.OfferedFile) {
	isWanted := func(name string) bool {
		return utf8.ValidString(name) && (len(names) == 0 || slices.Contains(names, name))
	}
	for _, f := range m.folders.Listing().ChooseNamedFiles(isWanted) {
		offered := &pb.OfferedFile{Folder: f.Name.Kind, Name: f.Name.Path}
		if len(names) > 0 {
			offered.Id = identifyOffer(f.Path)
		}
		if (len(names) == 0 || offered.Id != "") && len(out) < maxOfferedFiles {
			out = append(out, offered)
		}
	}
	return out
}

// identifyPath returns the beginning that the ids of all versions of a file have in common.
func identifyPath(path string) string {
	sum := sha256.Sum256([]byte(path))
	return fmt.Sprintf("%s%x-", offerPrefix, sum[:16])
}

// identifyOffer returns the id of a file as it is now, or "" if it is missing.
func identifyOffer(path string) string {
	stamp, err := checkpoint.StampOf(path)
	if err != nil {
		return ""
	}
	sum := sha256.Sum256(fmt.Append(nil, stamp))
	return fmt.Sprintf("%s%x", identifyPath(path), sum[:16])
}

// findOffered returns the absolute paths of those ids that belong to an unchanged file in a model folder.
func (m *Manager) findOffered(ids []string) map[string]string {
	paths, wanted := map[string]string{}, map[string]bool{}
	for _, id := range ids {
		if strings.HasPrefix(id, offerPrefix) {
			wanted[id[:strings.LastIndex(id, "-")+1]] = true
		}
	}
	if len(wanted) == 0 {
		return paths
	}
	for _, path := range m.folders.Listing().NamedFiles() {
		if !wanted[identifyPath(path)] {
			continue
		}
		id := identifyOffer(path)
		if absolute, err := filepath.Abs(path); err == nil && id != "" && slices.Contains(ids, id) {
			paths[id] = absolute
		}
	}
	return paths
}
