// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"

	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/model/checkpoint"
)

// temporaryName matches an incomplete file of a copy, and an unfinished write of its manifest or file list.
var temporaryName = regexp.MustCompile(`^(\d+\.copying|\.(pieces|files)\.json\.\d+)$`)

// listOwnFiles returns the files that the cache has written in a folder. All others are the user's, who may also have
// a folder that is named like a copy. isCopy is false for such a folder.
func listOwnFiles(dir string) (own []fs.DirEntry, isCopy bool) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, false
	}
	names := readListedNames(dir)
	manifest, _ := readManifest(dir)
	hasRecord := names != nil || manifest.Model != ""
	if hasRecord && names == nil { // The file list is missing or damaged. A copy holds one checkpoint.
		if i := slices.IndexFunc(entries, func(e fs.DirEntry) bool { return checkpoint.IsCheckpointName(e.Name()) }); i >= 0 {
			names = checkpoint.Parts(entries[i].Name())
		}
	}
	for _, e := range entries {
		name := e.Name()
		isRecord := hasRecord && isRecordName(name)
		if e.Type().IsRegular() && (isRecord || slices.Contains(names, name) || temporaryName.MatchString(name)) {
			own = append(own, e)
		}
	}
	return own, len(own) > 0 || len(entries) == 0
}

func isRecordName(name string) bool { return name == manifestName || name == fileListName }

// readListedNames returns the names in a copy's file list, or nil if it has no valid one.
func readListedNames(dir string) []string {
	var list struct{ Names []string }
	text, err := wholefile.Read(filepath.Join(dir, fileListName))
	if err != nil || json.Unmarshal(text, &list) != nil {
		return nil
	}
	names, err := safeNames(list.Names)
	if err != nil {
		return nil
	}
	return names
}

// removeCopy deletes a copy's files, and its folder if that is then empty. It keeps the file list and the manifest if
// the weights cannot be deleted, as on Windows while another program has them open.
func removeCopy(dir string) error {
	own, _ := listOwnFiles(dir)
	for _, deletesRecords := range []bool{false, true} {
		for _, f := range own {
			if isRecordName(f.Name()) != deletesRecords {
				continue
			}
			if err := os.Remove(filepath.Join(dir, f.Name())); err != nil && !errors.Is(err, fs.ErrNotExist) {
				return err
			}
		}
	}
	_ = os.Remove(dir) // It stays if it holds a file of the user.
	return nil
}
