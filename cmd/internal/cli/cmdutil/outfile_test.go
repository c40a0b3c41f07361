// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package cmdutil

import (
	"context"
	"errors"
	"math"
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestReserveLeavesNothingBehind(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	path := filepath.Join(dir, "out.png")
	interrupted := errors.New("interrupted")
	ctx, cancel := context.WithCancelCause(t.Context())
	cancel(interrupted)
	if _, err := ReserveFile(ctx, path, 4<<20, 0o600); !errors.Is(err, interrupted) {
		t.Errorf("after a signal: %v", err)
	}
	// The ended context keeps a missing check from filling the disk.
	if _, err := ReserveFile(ctx, path, math.MaxInt/2, 0o600); err == nil || !strings.Contains(err.Error(), "the disk has") {
		t.Errorf("more than the disk holds: %v", err)
	}
	if left, err := os.ReadDir(dir); len(left) > 0 || err != nil {
		t.Errorf("left behind: %v, %v", left, err)
	}
}
