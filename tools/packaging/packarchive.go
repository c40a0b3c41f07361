// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"context"
	"crypto/sha256"
	"debug/buildinfo"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
)

// writePackArchive writes the node pack with the program in its folder bin, and returns the
// archive's path. `distorch comfy install` writes the same layout.
func (r *release) writePackArchive(p built) (string, error) {
	nodes, err := nodePack("distorch/")
	if err != nil {
		return "", err
	}
	bin, err := r.bundleProgram(p, "distorch/bin/")
	if err != nil {
		return "", err
	}
	path := filepath.Join(r.out, "distorch-comfyui-"+p.system+"-"+p.arch+".zip")
	return path, r.write(path, zipped, slices.Concat(nodes, bin))
}

// bundleProgram returns the program, its licences and the manifest that the node pack verifies, all named below folder.
func (r *release) bundleProgram(p built, folder string) ([]file, error) {
	files, err := p.files(folder)
	if err != nil {
		return nil, err
	}
	manifest, err := json.Marshal(map[string]string{
		"os": p.system, "arch": p.arch, "version": r.version,
		"sha256": fmt.Sprintf("%x", sha256.Sum256(files[len(files)-1].content)),
	})
	return append(files, file{folder + "program.json", manifest, false}), err
}

// archiveExisting writes the pack archive of an existing program, and prints its path. If the release has wheels, it
// also writes that program's wheel and the Registry's pack.
func (r *release) archiveExisting(ctx context.Context, program string) error {
	p, err := inspectProgram(program)
	if err != nil {
		return err
	}
	if p.notices, err = licences(ctx, p.environment()); err != nil {
		return err
	}
	if err := os.MkdirAll(r.out, 0o755); err != nil {
		return err
	}
	if err := errors.Join(r.writeWheel(p), r.writeRegistryPack()); err != nil {
		return err
	}
	path, err := r.writePackArchive(p)
	if err == nil {
		fmt.Println(path)
	}
	return err
}

// inspectProgram reads the platform from a Go program's file, without running it.
func inspectProgram(path string) (built, error) {
	info, err := buildinfo.ReadFile(path)
	if err != nil {
		return built{}, fmt.Errorf("%w; name a distorch program, such as bin/distorch after `make build`", err)
	}
	p := built{path: path}
	for _, setting := range info.Settings {
		switch setting.Key {
		case "GOOS":
			p.system = setting.Value
		case "GOARCH":
			p.arch = setting.Value
		}
	}
	return p, nil
}
