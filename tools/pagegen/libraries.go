// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"
)

// library is an npm package of which third_party holds unchanged files.
type library struct {
	Name    string            `json:"name"`
	Version string            `json:"version"`
	Folder  string            `json:"folder"`
	Modules map[string]string `json:"modules"` // import specifier to file
	SHA256  map[string]string `json:"sha256"`  // file to checksum

	licence []byte
}

// loadLibraries reads packages.json in dir, and verifies the checksums of the files that it lists.
func loadLibraries(dir string) ([]library, error) {
	manifest := filepath.Join(dir, "packages.json")
	text, err := os.ReadFile(manifest)
	if err != nil {
		return nil, err
	}
	var libraries []library
	if err := json.Unmarshal(text, &libraries); err != nil {
		return nil, fmt.Errorf("%s: %w", manifest, err)
	}
	for i, lib := range libraries {
		files := slices.Concat(slices.Sorted(maps.Keys(lib.SHA256)), slices.Sorted(maps.Values(lib.Modules)), []string{"LICENSE"})
		for _, name := range files {
			file := filepath.Join(dir, lib.Folder, name)
			content, err := os.ReadFile(file)
			if err != nil {
				return nil, err
			}
			if sum := fmt.Sprintf("%x", sha256.Sum256(content)); sum != lib.SHA256[name] {
				return nil, fmt.Errorf("%s has the checksum %s, which packages.json does not list: restore the file from %s@%s, or update packages.json", file, sum, lib.Name, lib.Version)
			}
			if name == "LICENSE" {
				libraries[i].licence = content
			}
		}
	}
	return libraries, nil
}

// formatLicences returns the text of licences.txt, which accompanies each bundle.
func formatLicences(libraries []library) []byte {
	text := []byte("The web page contains the libraries below. The source of each is at https://www.npmjs.com/package/NAME.\n")
	for _, lib := range libraries {
		text = fmt.Appendf(text, "\n%s %s\n\n%s", lib.Name, lib.Version, lib.licence)
	}
	return text
}
