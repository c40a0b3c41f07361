// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machine

import (
	"fmt"
	"syscall"

	"github.com/distorch/distorch/internal/base/oserror"
	"github.com/distorch/distorch/transport/identity"
)

// ExplainFullDisk adds the fix to err if err reports that the disk of the data directory is full.
func ExplainFullDisk(dir identity.Dir, err error) error {
	if oserror.Is(err, syscall.ENOSPC) {
		return fmt.Errorf("the disk of %s is full; free space there or use another --data-dir: %w", dir.Path(), err)
	}
	return err
}
