// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package device

import (
	"errors"
	"io/fs"
	"testing"
)

// Any other error counts as an installed nvidia-smi that fails.
func TestMissingProgramDoesNotExist(t *testing.T) {
	for _, name := range []string{"distorch-missing", "/usr/lib/distorch-missing/nvidia-smi"} {
		if _, err := run(t.Context(), name); !errors.Is(err, fs.ErrNotExist) {
			t.Errorf("run(%q): %v, want fs.ErrNotExist", name, err)
		}
	}
}
