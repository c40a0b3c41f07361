// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"path/filepath"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/distorch/distorch/test/support/cluster"
)

// TestQuickstartScripts runs the quickstart's image demo on real processes. $DEMO is the folder of the demo model.
func TestQuickstartScripts(t *testing.T) {
	t.Parallel()
	demo, err := filepath.Abs(filepath.Join("..", "..", "demo"))
	if err != nil {
		t.Fatal(err)
	}
	testscript.Run(t, testscript.Params{
		Dir:  filepath.Join("testdata", "quickstart"),
		Cmds: map[string]func(*testscript.TestScript, bool, []string){"exits": exits},
		Setup: func(e *testscript.Env) error {
			e.Vars = append(e.Vars, cluster.FixedRates, "DEMO="+demo)
			return nil
		},
	})
}
