// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"bufio"
	"bytes"
	"errors"
	"io/fs"
	"os"
	"path"
	"path/filepath"
	"strings"
)

// nodePack are the ComfyUI nodes, as they lie in custom_nodes below prefix.
func nodePack(prefix string) ([]file, error) { return tree("comfyui", ".comfyignore", prefix) }

// tree reads the files of a folder, without what its own file of patterns leaves
// out, and names them below prefix.
func tree(dir, patternFile, prefix string) ([]file, error) {
	patterns, err := os.ReadFile(filepath.Join(dir, patternFile))
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return nil, err
	}
	ignored := ignore(patterns)
	var files []file
	err = fs.WalkDir(os.DirFS(dir), ".", func(name string, d fs.DirEntry, err error) error {
		switch {
		case err != nil || name == ".":
			return err
		case ignored(name, d.IsDir()):
			if d.IsDir() {
				return fs.SkipDir
			}
			return nil
		case d.IsDir():
			return nil
		}
		content, err := os.ReadFile(filepath.Join(dir, filepath.FromSlash(name)))
		files = append(files, file{prefix + name, content, false})
		return err
	})
	return files, err
}

// ignore reads the patterns of a .comfyignore or .helmignore, which are those of
// git: here names, folders and *; one with a slash in it begins at the folder that
// has the file.
// Hidden files and what Python and comfy-cli leave behind are never packed.
func ignore(text []byte) func(name string, dir bool) bool {
	patterns := []string{".*", "__pycache__/", "*.pyc", "node.zip"}
	lines := bufio.NewScanner(bytes.NewReader(text))
	for lines.Scan() {
		if line := strings.TrimSpace(lines.Text()); line != "" && !strings.HasPrefix(line, "#") {
			patterns = append(patterns, line)
		}
	}
	return func(name string, dir bool) bool {
		for _, p := range patterns {
			folder := strings.HasSuffix(p, "/")
			p = strings.TrimSuffix(p, "/")
			subject := path.Base(name)
			if strings.Contains(p, "/") {
				p, subject = strings.TrimPrefix(p, "/"), name
			}
			if ok, err := path.Match(p, subject); err == nil && ok && (dir || !folder) {
				return true
			}
		}
		return false
	}
}
