// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/distorch/distorch/agent/engine/torch/torchtest"
)

func TestConvertWithPyTorch(t *testing.T) {
	python := torchtest.Python(t)
	script, err := filepath.Abs(filepath.Join("..", "internal", "ptconvert"))
	if err != nil {
		t.Fatal(err)
	}
	testscript.Run(t, testscript.Params{
		Dir:  filepath.Join("testdata", "convert"),
		Cmds: map[string]func(*testscript.TestScript, bool, []string){"exits": exits},
		Setup: func(e *testscript.Env) error {
			e.Vars = append(e.Vars, "PYTHON="+python, "SCRIPT="+script, "DISTORCH_DATA_DIR="+e.WorkDir)
			if affinity, ok := os.LookupEnv("KMP_AFFINITY"); ok { // PyTorch needs it under Wine
				e.Setenv("KMP_AFFINITY", affinity)
			}
			return nil
		},
	})
}
