// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package modelfiles

import (
	"bytes"
	"log/slog"
	"testing"

	"github.com/distorch/distorch/agent/catalog"
)

func TestFolderWithoutModelsIsNoWarning(t *testing.T) {
	var warnings bytes.Buffer
	log := slog.New(slog.NewTextHandler(&warnings, &slog.HandlerOptions{Level: slog.LevelWarn}))
	if _, err := New(t.Context(), Config{Folders: catalog.Folders{Dirs: []string{t.TempDir()}}, Log: log}); err != nil || warnings.Len() > 0 {
		t.Errorf("%v; logged %s", err, &warnings)
	}
}
