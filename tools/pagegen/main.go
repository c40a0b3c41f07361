// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Command pagegen writes the dashboard's TypeScript types and bundles its sources with esbuild.
// It needs no Node.js, and equal sources give equal bytes.
//
// With -site DIR it bundles the static hardware guide into DIR instead of the dashboard.
package main

import (
	"flag"
	"fmt"
	"os"
	"path/filepath"
)

func main() {
	root := flag.String("root", "..", "the repository's root `folder`")
	site := flag.String("site", "", "bundle the static hardware guide into this `folder`")
	flag.Parse()
	if err := generate(*root, *site); err != nil {
		fmt.Fprintln(os.Stderr, "pagegen:", err)
		os.Exit(1)
	}
}

func generate(root, site string) error {
	page, err := filepath.Abs(filepath.Join(root, "internal", "page"))
	if err != nil {
		return err
	}
	libraries, err := loadLibraries(filepath.Join(page, "third_party"))
	if err != nil {
		return err
	}
	if site != "" {
		return bundleSite(page, site, libraries)
	}
	types, err := generateTypes(root)
	if err != nil {
		return err
	}
	if err := writeFiles(filepath.Join(page, "src"), map[string][]byte{"api.gen.ts": types}); err != nil {
		return err
	}
	return bundleDashboard(page, libraries)
}

// writeFiles writes the contents under their names into dir, which it creates.
func writeFiles(dir string, files map[string][]byte) error {
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(dir, name), content, 0o644); err != nil {
			return err
		}
	}
	return nil
}
