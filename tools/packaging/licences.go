// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bytes"
	"context"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
)

// licenceFile are the names under which modules keep their terms.
var licenceFile = regexp.MustCompile(`(?i)^(licen[cs]e|copying|notice|patents)([-.].*)?$`)

// licences are the terms of Go and of every module in the program that env
// builds: they ask for it wherever a binary is handed on.
func licences(ctx context.Context, env []string) ([]byte, error) {
	list := exec.CommandContext(ctx, "go", "list", "-deps", "-f", "{{with .Module}}{{if not .Main}}{{.Path}} {{.Version}} {{.Dir}}{{end}}{{end}}", "./cmd/distorch")
	list.Env, list.Stderr = env, os.Stderr
	out, err := list.Output()
	if err != nil {
		return nil, fmt.Errorf("list modules: %w", err)
	}
	root, err := exec.CommandContext(ctx, "go", "env", "GOROOT").Output()
	if err != nil {
		return nil, fmt.Errorf("find Go's folder: %w", err)
	}
	modules := strings.Split(strings.TrimSpace(string(out)), "\n")
	slices.Sort(modules)
	modules = append([]string{"go.dev " + runtime.Version() + " " + strings.TrimSpace(string(root))}, slices.Compact(modules)...)
	var all bytes.Buffer
	all.WriteString("distorch carries its node pack for ComfyUI as data, under GPL-3.0-or-later. `distorch comfy install DIR`\nwrites the pack's complete source and its licence.\n\n")
	all.WriteString("distorch contains the libraries below. The source of each is at https://pkg.go.dev/NAME@VERSION.\n")
	for _, m := range modules {
		name, rest, _ := strings.Cut(m, " ")
		if name == "" {
			continue
		}
		version, dir, _ := strings.Cut(rest, " ")
		terms, err := terms(dir)
		if err != nil {
			return nil, fmt.Errorf("licence of %s: %w", name, err)
		}
		fmt.Fprintf(&all, "\n%s\n%s %s\n\n%s", strings.Repeat("=", 72), name, version, terms)
	}
	page, err := os.ReadFile(filepath.Join("internal", "page", "bundle", "licences.txt"))
	if err != nil {
		return nil, fmt.Errorf("licences of the web page: %w", err)
	}
	fmt.Fprintf(&all, "\n%s\n%s", strings.Repeat("=", 72), page)
	return all.Bytes(), nil
}

// terms are the licence files of a module's folder.
func terms(dir string) ([]byte, error) {
	entries, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var all []byte
	for _, e := range entries {
		if e.IsDir() || !licenceFile.MatchString(e.Name()) {
			continue
		}
		text, err := os.ReadFile(filepath.Join(dir, e.Name()))
		if err != nil {
			return nil, err
		}
		all = append(append(all, bytes.TrimRight(text, "\n")...), '\n')
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("%s has no file with its terms", dir)
	}
	return all, nil
}
