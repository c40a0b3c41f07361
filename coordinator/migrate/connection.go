// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"os"
	"path/filepath"
)

// ConnectionLine returns the workers' connection line that 0.2.0-beta.1 kept in the farm's folder, or nil.
//
// It is no step, because the file does not name its client. The farm stores the line in etcd once it has
// verified the line's token for a client.
func ConnectionLine(farmDir string) []byte {
	line, _ := os.ReadFile(filepath.Join(farmDir, "connection")) //nolint:errcheck // Without a line, a new token is created.
	return line
}
