// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package torchtest provides a PyTorch engine to tests, or skips them if PyTorch is not installed
// for testing.
//
// Only tests import this package.
package torchtest

import (
	_ "embed" // streams.py, cards.py
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/agent/engine/torch"
	"github.com/distorch/distorch/model/tensor"
)

// Variable names the environment variable that holds the Python for tests.
const Variable = "DISTORCH_TEST_PYTHON"

// Python returns the interpreter that Variable names, which `make test-torch` sets. The test is
// skipped if there is none, as under a plain `go test`.
//
// The Makefile selects the tests that need Python by name, so Python fails a test that it would
// miss: outside the torch engine's own package, the name must contain "PyTorch".
func Python(t testing.TB) string {
	t.Helper()
	dir, _ := os.Getwd()
	name, _, _ := strings.Cut(t.Name(), "/")
	if !Chosen() && !strings.Contains(name, "PyTorch") && filepath.Base(dir) != "torch" {
		t.Fatalf("%s needs PyTorch: add OnPyTorch to its name, so that make test-torch runs it", name)
	}
	p := os.Getenv(Variable)
	if p == "" {
		t.Skip("no PyTorch for tests: make test-torch installs it")
	}
	if _, err := os.Stat(p); err != nil {
		t.Fatalf("%s: %v", Variable, err)
	}
	return p
}

// Engine is a torch engine that ends with the test. The Python is filled in.
func Engine(t testing.TB, cfg torch.Config) *torch.Engine {
	t.Helper()
	if cfg.Python == "" {
		cfg.Python = Python(t)
	}
	e, err := torch.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := e.Close(); err != nil {
			t.Error(err)
		}
	})
	return e
}

// streams.py is a module of the worker.
//
//go:embed streams.py
var streams string

// StreamsDevice is the CPU behind the calls that are made of a GPU: streams,
// events, memory of its own.
const StreamsDevice engine.DeviceID = "streams:0"

// Streams is an engine that has StreamsDevice; it ends with the test.
func Streams(t testing.TB, cfg torch.Config) *torch.Engine {
	t.Helper()
	cfg.More = []torch.Module{{Name: "streams", Text: streams}}
	return Engine(t, cfg)
}

// cards.py is a module of the worker that takes streams.py's.
//
//go:embed cards.py
var cards string

// The devices of Cards.
const (
	Spark engine.DeviceID = "spark:0" // a card in the host's RAM
	Lunar engine.DeviceID = "xpu:0"   // Intel's graphics in the processor
	Arc   engine.DeviceID = "xpu:1"   // a card of Intel that does not tell what is free
	Arc2  engine.DeviceID = "xpu:2"   // another one of these
	MPS   engine.DeviceID = "mps"     // a Mac's, where work of a second thread fails
	Bus0  engine.DeviceID = "bus:0"   // a card that has the host's bus
	Bus1  engine.DeviceID = "bus:1"   // together with this one
)

// Cards is an engine that has the CPU behind the calls that are made of cards which
// people have; it ends with the test.
func Cards(t testing.TB, cfg torch.Config) *torch.Engine {
	t.Helper()
	cfg.More = append([]torch.Module{{Name: "streams", Text: streams}, {Name: "cards", Text: cards}}, cfg.More...)
	return Engine(t, cfg)
}

// CardsPython is a Python, to be configured as a user's, whose PyTorch sees these
// cards.
func CardsPython(t testing.TB, ids ...engine.DeviceID) string {
	t.Helper()
	return python(t, map[string]any{"cards": ids}, [2]string{"streams", streams}, [2]string{"cards", cards})
}

// unlike.py is a module of the worker.
//
//go:embed unlike.py
var unlike string

// UnlikePython is one whose PyTorch gives a row other bits when it computes few at a time, as
// it does on many GPUs.
func UnlikePython(t testing.TB) string {
	t.Helper()
	return python(t, map[string]any{}, [2]string{"unlike", unlike})
}

// python is a program that runs the worker with more modules and configuration.
func python(t testing.TB, config map[string]any, modules ...[2]string) string {
	t.Helper()
	dir := t.TempDir()
	more, err := json.Marshal(map[string]any{"modules": modules, "config": config})
	if err != nil {
		t.Fatal(err)
	}
	python := filepath.Join(dir, "python")
	for name, text := range map[string]string{
		filepath.Join(dir, "more.json"): string(more),
		// The worker's own program follows, and reads its modules as JSON.
		python: fmt.Sprintf(`#!/bin/sh
exec '%s' -I -c "
import json
def loads(text, real=json.loads):
    boot, json.loads = real(text), real
    more = real(open('%s/more.json').read())
    boot['modules'] += more['modules']
    boot['config'].update(more['config'])
    return boot
json.loads = loads
$3"
`, Python(t), dir),
	} {
		if err := os.WriteFile(name, []byte(text), 0o700); err != nil { //nolint:gosec // one is run
			t.Fatal(err)
		}
	}
	return python
}

// Chosen reports whether `make test-torch` is repeating tests of the native engine on PyTorch.
func Chosen() bool { return os.Getenv("DISTORCH_TEST_ENGINE") == "torch" }

// Threads of the CPU in a Suite: PyTorch gives the same bits at equal threads.
const Threads = 2

// Suite lends one worker to all tests of a package.
type Suite struct {
	mu     sync.Mutex
	engine *torch.Engine
}

// Engine is the worker's CPU with so much memory; 0: no limit.
func (s *Suite) Engine(t testing.TB, memory tensor.Bytes) engine.Engine {
	t.Helper()
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.engine == nil {
		e, err := torch.New(torch.Config{Python: Python(t), Threads: Threads, Only: "cpu"})
		if err != nil {
			t.Fatal(err)
		}
		s.engine = e
	}
	return s.engine.Limited(memory)
}

// Close ends the worker; TestMain calls it last.
func (s *Suite) Close() {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.engine != nil {
		_ = s.engine.Close()
	}
}
