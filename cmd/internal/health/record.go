// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package health

import (
	"encoding/json"
	"path/filepath"

	"github.com/distorch/distorch/internal/base/wholefile"
)

// RecordFile is the file in a data directory that holds the Record of its daemon.
const RecordFile = "health.json"

// Record tells other processes where a daemon's health endpoint listens.
type Record struct {
	Address string `json:"address"`
	PID     int    `json:"pid"`
}

// ReadRecord returns the record in a data directory. A killed daemon leaves an outdated one.
func ReadRecord(dataDir string) (Record, error) {
	var record Record
	raw, err := wholefile.Read(filepath.Join(dataDir, RecordFile))
	if err == nil {
		err = json.Unmarshal(raw, &record)
	}
	return record, err
}
