// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"bytes"
	"encoding/json"
	"errors"
	"go/ast"
	"go/parser"
	"go/token"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const (
	module = "github.com/distorch/distorch"
	root   = "../.."
)

// goPackage is what the rules need of a package, for every system and CPU.
type goPackage struct {
	Dir        string
	ImportPath string // relative to the module; "." for its root
	Name       string
	Doc        string
	files      []string // Go files of every build, tests included
	imports    []string
	tests      []string // imports of tests
}

// The tree is listed and parsed once. Tests share the results, and must not change them.
var (
	listedPackages []*goPackage
	fileSet        = token.NewFileSet()
	parsedFiles    = map[string]*ast.File{} // by name from the root
)

func packages(t *testing.T) []*goPackage {
	t.Helper()
	if listedPackages != nil {
		return listedPackages
	}
	cmd := exec.CommandContext(t.Context(), "go", "list", "-e", "-find", "-json=Dir,ImportPath,Name,Doc", "./...")
	cmd.Dir = root
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	var pkgs []*goPackage
	dec := json.NewDecoder(bytes.NewReader(out))
	for {
		p := &goPackage{}
		if err := dec.Decode(p); errors.Is(err, io.EOF) {
			break
		} else if err != nil {
			t.Fatalf("go list: %v", err)
		}
		p.ImportPath = relative(p.ImportPath)
		p.read(t)
		pkgs = append(pkgs, p)
	}
	if len(pkgs) < 5 {
		t.Fatalf("go list found %d packages", len(pkgs))
	}
	listedPackages = pkgs
	return pkgs
}

// relative is an import path of this module without the module.
func relative(importPath string) string {
	if importPath == module {
		return "."
	}
	return strings.TrimPrefix(importPath, module+"/")
}

// read takes imports from the files, as go list gives those of one system only.
func (p *goPackage) read(t *testing.T) {
	t.Helper()
	entries, err := os.ReadDir(p.Dir)
	if err != nil {
		t.Fatal(err)
	}
	for _, e := range entries {
		if e.IsDir() || path.Ext(e.Name()) != ".go" {
			continue
		}
		file := filepath.Join(p.Dir, e.Name())
		p.files = append(p.files, file)
		f, err := parser.ParseFile(token.NewFileSet(), file, nil, parser.ImportsOnly)
		if err != nil {
			t.Fatal(err)
		}
		for _, spec := range f.Imports {
			imported, err := strconv.Unquote(spec.Path.Value)
			if err != nil {
				t.Fatal(err)
			}
			if strings.HasSuffix(e.Name(), "_test.go") {
				p.tests = append(p.tests, imported)
			} else {
				p.imports = append(p.imports, imported)
			}
		}
	}
	slices.Sort(p.imports)
	slices.Sort(p.tests)
	p.imports, p.tests = slices.Compact(p.imports), slices.Compact(p.tests)
}

// sources walks the tree's own files, named with slashes from the root.
func sources(t *testing.T, visit func(name string, info fs.FileInfo)) {
	t.Helper()
	err := filepath.WalkDir(root, func(file string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		name, err := filepath.Rel(root, file)
		if err != nil {
			return err
		}
		if d.IsDir() {
			hidden := strings.HasPrefix(d.Name(), ".") && name != "." && name != ".ci" && name != ".github"
			if hidden || name == "bin" || name == "dist" || name == "out" || d.Name() == "__pycache__" {
				return fs.SkipDir
			}
			return nil
		}
		info, err := d.Info()
		if err != nil {
			return err
		}
		if info.Mode().IsRegular() && name != ".git" { // of a work tree beside its repository
			visit(filepath.ToSlash(name), info)
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
}

func contents(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(filepath.Join(root, filepath.FromSlash(name)))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// generated is the mark that tools look for (go help generate).
var generated = regexp.MustCompile(`(?m)^(//|#) Code generated .* DO NOT EDIT\.$`)

func isGenerated(text string) bool {
	return strings.Contains(text, " Code generated ") && generated.MatchString(text)
}

func parse(t *testing.T, name string) (*token.FileSet, *ast.File) {
	t.Helper()
	if parsedFiles[name] == nil {
		f, err := parser.ParseFile(fileSet, filepath.Join(root, filepath.FromSlash(name)), nil, parser.ParseComments|parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		parsedFiles[name] = f
	}
	return fileSet, parsedFiles[name]
}
