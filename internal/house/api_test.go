// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"fmt"
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"maps"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"
)

// apiRecords holds gzipped text files that together list every released name, one a line:
// "model/safetensors: func Parse func(T) (*T, error)". `make lint` also reads these files.
const apiRecords = "testdata/api"

// notImportable matches the packages that other modules cannot or should not import.
var notImportable = regexp.MustCompile(`(^|/)(internal|bench|test|tools|[a-z]+test)(/|$)`)

// newPublicPackages gives the reason for each importable package that is in no release yet.
var newPublicPackages = map[string]string{
	module: "embeds the node pack, and go:embed cannot reach above the folder of its package",
}

// TestExportedAPI checks that a program written against a release still compiles: no exported name
// disappears or changes its signature, and no interface gains a method.
func TestExportedAPI(t *testing.T) {
	current, interfaces := exportedAPI(t)
	if *recordAPI != "" {
		writeRecord(t, apiRecords, *recordAPI, current)
	}
	released := readRecords(t, apiRecords)
	packages := map[string]bool{}
	for _, line := range slices.Sorted(maps.Keys(released)) {
		pkg, _, _ := strings.Cut(line, ": ")
		packages[pkg] = true
		if !current[line] {
			t.Errorf("removed or changed: %s; restore it, as an alias or a forwarding function if it has moved", line)
		}
	}
	for _, line := range slices.Sorted(maps.Keys(current)) {
		pkg, name, _ := strings.Cut(line, ": ")
		if !packages[pkg] && newPublicPackages[pkg] == "" {
			packages[pkg] = true
			t.Errorf("%s is a new importable package; move it under an internal folder, or give a reason in newPublicPackages", pkg)
		}
		method, isMethod := strings.CutPrefix(name, "method ")
		receiver, _, _ := strings.Cut(method, ".")
		if owner := pkg + ": type " + receiver; isMethod && interfaces[owner] && released[owner] && !released[line] {
			t.Errorf("added to a released interface: %s; this breaks its implementations, so define a second interface", line)
		}
	}
}

// exportedAPI returns the lines of the current tree, and those of them that declare an interface.
// It reads the compiler's export data for linux/amd64, the system of the records.
func exportedAPI(t *testing.T) (lines, interfaces map[string]bool) {
	t.Helper()
	var importable []string
	for _, p := range packages(t) {
		if p.Name != "main" && !notImportable.MatchString(p.ImportPath) {
			importable = append(importable, "./"+p.ImportPath)
		}
	}
	cmd := exec.CommandContext(t.Context(), "go", append([]string{"list", "-export", "-deps", "-f", "{{.ImportPath}} {{.DepOnly}} {{.Export}}"}, importable...)...)
	cmd.Dir, cmd.Stderr = root, os.Stderr
	cmd.Env = append(os.Environ(), "CGO_ENABLED=0", "GOOS=linux", "GOARCH=amd64")
	out, err := cmd.Output()
	if err != nil {
		t.Fatalf("go list: %v", err)
	}
	exports := map[string]string{}
	imp := importer.ForCompiler(token.NewFileSet(), "gc", func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
	lines, interfaces = map[string]bool{}, map[string]bool{}
	for listed := range strings.Lines(string(out)) { // dependencies come first
		fields := strings.SplitN(strings.TrimSuffix(listed, "\n"), " ", 3)
		path, depOnly := fields[0], fields[1] == "true"
		if exports[path] = fields[2]; depOnly {
			continue
		}
		pkg, err := imp.Import(path)
		if err != nil {
			t.Fatal(err)
		}
		prefix := strings.TrimPrefix(path, module+"/") + ": "
		for _, line := range describe(pkg) {
			lines[prefix+line] = true
			if name, ok := strings.CutPrefix(line, "type "); ok {
				interfaces[prefix+line] = types.IsInterface(pkg.Scope().Lookup(name).Type())
			}
		}
	}
	return lines, interfaces
}

// describe returns one line for each exported name of pkg, and for each field and method of its types.
func describe(pkg *types.Package) (lines []string) {
	for _, name := range pkg.Scope().Names() {
		obj := pkg.Scope().Lookup(name)
		if !obj.Exported() {
			continue
		}
		switch obj.(type) {
		case *types.Func:
			lines = append(lines, "func "+name+" "+shape(obj.Type()))
		case *types.TypeName:
			lines = append(lines, "type "+name)
			lines = append(lines, describeMembers(name, obj.Type())...)
		default:
			lines = append(lines, "value "+name+" "+shape(obj.Type()))
		}
	}
	return lines
}

func describeMembers(name string, t types.Type) (lines []string) {
	t = types.Unalias(t)
	if s, ok := t.Underlying().(*types.Struct); ok {
		for f := range s.Fields() {
			if f.Exported() {
				lines = append(lines, "field "+name+"."+f.Name()+" "+shape(f.Type()))
			}
		}
	}
	if !types.IsInterface(t) {
		t = types.NewPointer(t)
	}
	for m := range types.NewMethodSet(t).Methods() {
		if m.Obj().Exported() {
			lines = append(lines, "method "+name+"."+m.Obj().Name()+" "+shape(m.Type()))
		}
	}
	return lines
}

// shape formats a type without parameter names. Every type of this module is written as T,
// so that a type can move to another package behind an alias.
func shape(t types.Type) string {
	tuple := func(v *types.Tuple) string {
		var parts []string
		for p := range v.Variables() {
			parts = append(parts, shape(p.Type()))
		}
		return "(" + strings.Join(parts, ", ") + ")"
	}
	switch t := types.Unalias(t).(type) {
	case *types.Signature:
		if t.Variadic() {
			return "func" + tuple(t.Params()) + "... " + tuple(t.Results())
		}
		return "func" + tuple(t.Params()) + " " + tuple(t.Results())
	case *types.Pointer:
		return "*" + shape(t.Elem())
	case *types.Slice:
		return "[]" + shape(t.Elem())
	case *types.Array:
		return fmt.Sprintf("[%d]%s", t.Len(), shape(t.Elem()))
	case *types.Map:
		return "map[" + shape(t.Key()) + "]" + shape(t.Elem())
	case *types.Chan:
		return "chan " + shape(t.Elem())
	case *types.Named:
		if p := t.Obj().Pkg(); p == nil {
			return t.Obj().Name()
		} else if !strings.Contains(p.Path(), "/distorch/") {
			return p.Name() + "." + t.Obj().Name()
		}
		return "T"
	case *types.Struct:
		return "struct"
	case *types.Interface:
		return "interface"
	default:
		return t.String()
	}
}
