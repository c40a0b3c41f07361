// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package identity

import (
	"errors"
	"io/fs"
	"os"
	"slices"
)

// MemberFiles returns the names of the files that make a directory a member of its cluster. cluster.json is
// last, because its presence means that the others are complete.
func MemberFiles() []string {
	files := []string{caKeyFile, caCertFile, gossipFile}
	for _, s := range []Slot{SlotNode, SlotCoordinator, SlotEtcd, SlotOperator} {
		files = append(files, string(s)+".key", string(s)+".crt")
	}
	return append(files, clusterFile)
}

// Forget deletes the MemberFiles and the revocation list, so that the directory belongs to no cluster.
func (d Dir) Forget() error {
	for _, name := range slices.Backward(append([]string{refusedFile, removalsFile}, MemberFiles()...)) {
		if err := os.Remove(d.file(name)); err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return syncDir(d.path)
}
