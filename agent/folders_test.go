// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package agent

import (
	"bytes"
	"log/slog"
	"testing"

	"github.com/distorch/distorch/agent/catalog"
)

func TestFolderWithoutModelsIsNoWarning(t *testing.T) {
	var warnings bytes.Buffer
	log := slog.New(slog.NewTextHandler(&warnings, &slog.HandlerOptions{Level: slog.LevelWarn}))
	a := &Agent{cfg: Config{Folders: catalog.Folders{Dirs: []string{t.TempDir()}}}, log: log}
	if err := a.firstScan(t.Context()); err != nil || warnings.Len() > 0 {
		t.Errorf("%v; logged %s", err, &warnings)
	}
}
