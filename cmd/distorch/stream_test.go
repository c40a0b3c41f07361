// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"encoding/json"
	"errors"
	"image/gif"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/rogpeppe/go-internal/testscript"

	"github.com/distorch/distorch/model/safetensors"
	"github.com/distorch/distorch/model/streamdemo"
	"github.com/distorch/distorch/model/tensor"
	"github.com/distorch/distorch/test/support/cluster"
)

// TestStreamScripts runs the streaming commands on real processes. Besides exits, the scripts have
//
//	ready FILE              waits for a --ready-file, and uses that coordinator
//	until PATTERN ARGS...   repeats distorch until its standard output matches
//	animation FILE FRAMES   checks the length of a GIF, and that it moves
func TestStreamScripts(t *testing.T) {
	t.Parallel()
	testscript.Run(t, testscript.Params{
		Dir:  filepath.Join("testdata", "stream"),
		Cmds: map[string]func(*testscript.TestScript, bool, []string){"exits": exits, "ready": awaitReadyFile, "until": repeatUntil, "animation": checkAnimation},
		Setup: func(e *testscript.Env) error {
			e.Vars = append(e.Vars, cluster.FixedRates)
			write := func(file, name string, values []float32, shape ...int64) error {
				return safetensors.WriteFile(filepath.Join(e.WorkDir, file), []safetensors.Data{safetensors.FromFloat32s(name, tensor.Shape(shape), values)}, nil)
			}
			text, err := streamdemo.Encode("blue up")
			return errors.Join(err,
				write("blue.safetensors", "context", text, 1, streamdemo.Tokens, streamdemo.TextWidth),
				write("first.latent", "latent_tensor", make([]float32, 16*8*8), 1, 16, 1, 8, 8))
		},
	})
}

func repeatUntil(ts *testscript.TestScript, _ bool, args []string) {
	pollScript(ts, func() bool {
		ts.Check(ts.Exec("distorch", args[1:]...))
		return regexp.MustCompile(args[0]).MatchString(ts.ReadFile("stdout"))
	})
}

func awaitReadyFile(ts *testscript.TestScript, _ bool, args []string) {
	var ready struct{ Address string }
	pollScript(ts, func() bool {
		raw, err := os.ReadFile(ts.MkAbs(args[0]))
		return err == nil && json.Unmarshal(raw, &ready) == nil
	})
	ts.Setenv("DISTORCH_CLIENT_COORDINATOR", ready.Address)
}

func pollScript(ts *testscript.TestScript, isDone func() bool) {
	for deadline := time.After(time.Minute); !isDone(); {
		select {
		case <-time.After(200 * time.Millisecond):
		case <-deadline:
			ts.Fatalf("timed out")
		}
	}
}

func checkAnimation(ts *testscript.TestScript, _ bool, args []string) {
	g, err := gif.DecodeAll(strings.NewReader(ts.ReadFile(args[0])))
	ts.Check(err)
	if strconv.Itoa(len(g.Image)) != args[1] || string(g.Image[0].Pix) == string(g.Image[1].Pix) {
		ts.Fatalf("%d frames, want %s that differ", len(g.Image), args[1])
	}
}
