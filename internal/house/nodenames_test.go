// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"go/ast"
	"reflect"
	"slices"
	"strconv"
	"strings"
	"testing"
)

// answering are the packages whose types are answers in JSON: of commands, HTTPS, events
// and the doctor. Plans are told by placement/report, whose own test looks at them.
var answering = []string{"cmd/internal/cli", "coordinator/view", "coordinator/web", "internal/event", "agent/diagnose"}

// asking are types that a client sends, which name a node as it likes.
var asking = []string{"coordinator/web.lendBody"}

// answers are the JSON names of struct types, by package and type.
type answers map[string]answerType

type answerType struct {
	fields   []string
	embedded []string
}

// all are a type's names with those of what it embeds.
func (a answers) all(name string) []string {
	out := slices.Clone(a[name].fields)
	for _, e := range a[name].embedded {
		out = append(out, a.all(e)...)
	}
	return out
}

func (a answers) read(pkg string, f *ast.File) {
	imports := map[string]string{}
	for _, i := range f.Imports {
		of := relative(strings.Trim(i.Path.Value, `"`))
		imports[of[strings.LastIndex(of, "/")+1:]] = of
	}
	ast.Inspect(f, func(n ast.Node) bool {
		spec, ok := n.(*ast.TypeSpec)
		if !ok {
			return true
		}
		if s, ok := spec.Type.(*ast.StructType); ok {
			a[pkg+"."+spec.Name.Name] = answerOf(pkg, imports, s)
		}
		return true
	})
}

func answerOf(pkg string, imports map[string]string, s *ast.StructType) (out answerType) {
	for _, f := range s.Fields.List {
		if f.Tag != nil {
			tag, _ := strconv.Unquote(f.Tag.Value)
			name, _, _ := strings.Cut(reflect.StructTag(tag).Get("json"), ",")
			out.fields = append(out.fields, name)
		} else if len(f.Names) == 0 {
			switch e := f.Type.(type) {
			case *ast.Ident:
				out.embedded = append(out.embedded, pkg+"."+e.Name)
			case *ast.SelectorExpr:
				if of, ok := e.X.(*ast.Ident); ok {
					out.embedded = append(out.embedded, imports[of.Name]+"."+e.Sel.Name)
				}
			}
		}
	}
	return out
}

// TestAnswersNameNodes: whatever says "node" in JSON says node_name and node_id too, so
// that a program reads every answer alike.
func TestAnswersNameNodes(t *testing.T) {
	all := answers{}
	for _, p := range packages(t) {
		for _, file := range p.files {
			if name := p.ImportPath + "/" + file[strings.LastIndexAny(file, `/\`)+1:]; !strings.HasSuffix(name, "_test.go") && !strings.HasSuffix(name, ".pb.go") {
				_, f := parse(t, name)
				all.read(p.ImportPath, f)
			}
		}
	}
	found := 0
	for name := range all {
		pkg := name[:strings.LastIndex(name, ".")]
		fields := all.all(name)
		if !slices.ContainsFunc(answering, func(folder string) bool { return within(pkg, folder) }) || slices.Contains(asking, name) || !slices.Contains(fields, "node") {
			continue
		}
		found++
		for _, want := range []string{"node_name", "node_id"} {
			if !slices.Contains(fields, want) {
				t.Errorf("%s has the JSON field node without %s: embed nodename.On", name, want)
			}
		}
	}
	if found < 20 {
		t.Errorf("%d answers name nodes: the test looks past them", found)
	}
}
