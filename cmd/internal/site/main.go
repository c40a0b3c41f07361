// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command site writes the planner's files of the static hardware guide into a folder: the WebAssembly module, Go's
// loader for it, their licences, and a recorded first answer. `make site` runs it, and adds the page itself.
package main

import (
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/distorch/distorch/placement/planner/advisor"
)

const (
	modulePackage  = "github.com/distorch/distorch/cmd/internal/site/module"
	maxModuleBytes = 3_700_000 // gzipped
)

func main() {
	if len(os.Args) != 2 {
		fmt.Fprintln(os.Stderr, "usage: site FOLDER")
		os.Exit(2)
	}
	if err := writeSite(context.Background(), os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, "site:", err)
		os.Exit(1)
	}
}

func writeSite(ctx context.Context, folder string) error {
	goroot, err := runGo(ctx, "env", "GOROOT")
	if err != nil {
		return err
	}
	if err := os.MkdirAll(folder, 0o755); err != nil {
		return err
	}
	for name, produce := range map[string]func() ([]byte, error){
		// The page decompresses the module itself, because many static hosts do not compress WebAssembly.
		"planner.wasm.gz":      func() ([]byte, error) { return buildModule(ctx) },
		"wasm_exec.js":         func() ([]byte, error) { return os.ReadFile(filepath.Join(goroot, "lib", "wasm", "wasm_exec.js")) },
		"planner-licences.txt": func() ([]byte, error) { return collectLicences(ctx, goroot) },
		"recorded.json":        recordFirstAnswer,
	} {
		data, err := produce()
		if err == nil {
			err = os.WriteFile(filepath.Join(folder, name), data, 0o644)
		}
		if err != nil {
			return fmt.Errorf("%s: %w", name, err)
		}
	}
	return nil
}

// runGo runs the go command for js/wasm and returns its output.
func runGo(ctx context.Context, args ...string) (string, error) {
	cmd := exec.CommandContext(ctx, "go", args...)
	cmd.Env, cmd.Stderr = append(os.Environ(), "GOOS=js", "GOARCH=wasm", "CGO_ENABLED=0"), os.Stderr
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("go %s: %w", args[0], err)
	}
	return strings.TrimSpace(string(out)), nil
}

// buildModule returns the gzipped module. It fails if that exceeds maxModuleBytes.
func buildModule(ctx context.Context) (_ []byte, err error) {
	folder, err := os.MkdirTemp("", "distorch-site-")
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, os.RemoveAll(folder)) }()
	file := filepath.Join(folder, "planner.wasm")
	// Inlining makes the module a quarter larger, so only the runtime and the arithmetic keep it.
	args := []string{"build", "-trimpath", "-buildvcs=false", "-ldflags=-s -w", "-gcflags=all=-l"}
	for _, hot := range []string{"runtime", "internal/...", "math/...", "cmp"} {
		args = append(args, "-gcflags="+hot+"=")
	}
	if _, err := runGo(ctx, append(args, "-o", file, modulePackage)...); err != nil {
		return nil, err
	}
	module, err := os.ReadFile(file)
	if err == nil {
		module, err = mergeSegments(module)
	}
	if err != nil {
		return nil, err
	}
	var packed bytes.Buffer
	w, _ := gzip.NewWriterLevel(&packed, gzip.BestCompression) // the level is valid
	_, err = w.Write(module)
	if err = errors.Join(err, w.Close()); err != nil {
		return nil, err
	}
	if packed.Len() > maxModuleBytes {
		return nil, fmt.Errorf("it has %d bytes, and the limit is %d; look for a new import with GOOS=js GOARCH=wasm go list -deps %s", packed.Len(), maxModuleBytes, modulePackage)
	}
	return packed.Bytes(), nil
}

// collectLicences returns the licences and notices of Go and of the Go modules in the WebAssembly module.
func collectLicences(ctx context.Context, goroot string) ([]byte, error) {
	list, err := runGo(ctx, "list", "-deps", "-f", "{{with .Module}}{{.Path}} {{.Dir}}{{end}}", modulePackage)
	if err != nil {
		return nil, err
	}
	modules := append(strings.Split(list, "\n"), "Go "+goroot)
	slices.Sort(modules)
	var out bytes.Buffer
	for _, line := range slices.Compact(modules) {
		name, folder, _ := strings.Cut(line, " ")
		entries, err := os.ReadDir(folder)
		if err != nil {
			return nil, err
		}
		for _, e := range entries {
			if e.IsDir() || !strings.HasPrefix(e.Name(), "LICENSE") && !strings.HasPrefix(e.Name(), "NOTICE") {
				continue
			}
			text, err := os.ReadFile(filepath.Join(folder, e.Name()))
			if err != nil {
				return nil, err
			}
			fmt.Fprintf(&out, "=== %s: %s ===\n\n%s\n", name, e.Name(), text)
		}
	}
	return out.Bytes(), nil
}

// recordFirstAnswer returns the catalogue and all stages of the answer to its first example, which the page shows
// while the module loads.
func recordFirstAnswer() ([]byte, error) {
	catalogue, err := advisor.NewCatalogue()
	if err != nil {
		return nil, err
	}
	question, answers := catalogue.Examples[0].Question, map[advisor.Stage]*advisor.Answer{}
	for _, stage := range []advisor.Stage{advisor.StagePlan, advisor.StageSplits, advisor.StageNetworks, advisor.StageUpgrades} {
		q := question
		q.Stage = stage
		if answers[stage], err = (advisor.Advisor{}).Answer(q); err != nil {
			return nil, err
		}
	}
	return json.Marshal(map[string]any{"catalogue": catalogue, "question": question, "answers": answers})
}
