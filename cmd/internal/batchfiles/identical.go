// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package batchfiles

import (
	"fmt"

	"github.com/distorch/distorch/coordinator/farm/batch"
)

// FindIdentical returns the rows whose files all equal those of an earlier row that differs only in its
// seed. Each pair has the index of the earlier prompt first. Rows with an unreadable file are skipped.
func (f *Folder) FindIdentical(rows []Row) (pairs [][2]int) {
	type first struct {
		index int
		seed  string
	}
	seen := map[string]first{}
	for _, row := range rows {
		last := len(row.Parameters) - 1
		if last < 0 || row.Parameters[last].Name != batch.SeedParameter || len(row.Saved) == 0 || row.Error != "" {
			continue
		}
		key, err := f.fingerprintAll(row.Saved)
		if err != nil {
			continue
		}
		key += fmt.Sprintf("%q", row.Parameters[:last])
		seed := string(row.Parameters[last].Value)
		if earlier, ok := seen[key]; !ok {
			seen[key] = first{row.Index, seed}
		} else if earlier.seed != seed {
			pairs = append(pairs, [2]int{earlier.index, row.Index})
		}
	}
	return pairs
}

func (f *Folder) fingerprintAll(names []string) (string, error) {
	var all []byte
	for _, name := range names {
		one, err := f.fingerprint(name)
		if err != nil {
			return "", err
		}
		all = append(all, one...)
	}
	return string(all), nil
}
