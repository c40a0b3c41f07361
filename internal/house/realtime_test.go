// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"maps"
	"path"
	"strings"
	"testing"
)

// dependsOnRealTime reports whether n sleeps, also by `<-time.After(d)`, or compares time.Since.
// A time.After among the cases of a select is a deadline, and is allowed.
func dependsOnRealTime(n ast.Node) (found bool) {
	deadlines := map[ast.Stmt]bool{}
	ast.Inspect(n, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.CommClause:
			deadlines[n.Comm] = true
		case *ast.ExprStmt:
			text := types.ExprString(n.X)
			found = found || strings.HasPrefix(text, "time.Sleep(") || !deadlines[n] && strings.HasPrefix(text, "<-time.After(")
		case *ast.IfStmt:
			if init, ok := n.Init.(*ast.AssignStmt); ok {
				found = found || strings.HasPrefix(types.ExprString(init.Rhs[0]), "time.Since(")
			}
			found = found || strings.Contains(types.ExprString(n.Cond), "time.Since(")
		}
		return true
	})
	return found
}

// inVirtualTime returns the functions that run in a synctest bubble: those that call synctest.Test
// or a helper that does, and those that are passed to either. It includes those that call
// synctest.Wait, which panics outside a bubble.
func inVirtualTime(functions []*ast.FuncDecl) map[string]bool {
	callersOf := func(callees map[string]bool) map[string]bool {
		names := maps.Clone(callees)
		for _, fn := range functions {
			ast.Inspect(fn, func(n ast.Node) bool {
				if call, ok := n.(*ast.CallExpr); ok && len(call.Args) > 0 && callees[types.ExprString(call.Fun)] {
					names[fn.Name.Name], names[types.ExprString(call.Args[len(call.Args)-1])] = true, true
				}
				return true
			})
		}
		return names
	}
	virtual := callersOf(callersOf(map[string]bool{"synctest.Test": true}))
	for _, fn := range functions {
		ast.Inspect(fn, func(n ast.Node) bool {
			if call, ok := n.(*ast.CallExpr); ok && types.ExprString(call.Fun) == "synctest.Wait" {
				virtual[fn.Name.Name] = true
			}
			return true
		})
	}
	return virtual
}

// TestVirtualTime keeps real time out of tests, because a busy machine makes such tests fail by
// chance.
func TestVirtualTime(t *testing.T) {
	functions := map[string][]*ast.FuncDecl{} // by folder
	sources(t, func(name string, _ fs.FileInfo) {
		if !strings.HasSuffix(name, "_test.go") {
			return
		}
		_, f := parse(t, name)
		for _, d := range f.Decls {
			if fn, ok := d.(*ast.FuncDecl); ok && !strings.HasPrefix(fn.Name.Name, "Benchmark") {
				functions[path.Dir(name)] = append(functions[path.Dir(name)], fn)
			}
		}
	})
	found := map[string]string{}
	for dir, all := range functions {
		virtual := inVirtualTime(all)
		for _, fn := range all {
			if !virtual[fn.Name.Name] && dependsOnRealTime(fn) {
				found[dir+" "+fn.Name.Name] = dir
			}
		}
	}
	requireOnlyExceptions(t, "real-time.txt", found, "it sleeps or asserts elapsed time; use testing/synctest or an injected clock")
}

func TestRealTimeIsFound(t *testing.T) {
	for body, want := range map[string]bool{
		"time.Sleep(d)":                               true,
		"<-time.After(d)":                             true,
		"if time.Since(a) > d { fail() }":             true,
		"if took := time.Since(a); took > d {}":       true,
		"select { case <-c:; case <-time.After(d): }": false,
		"select { case <-c: <-time.After(d) }":        true,
		"t.Log(time.Since(a))":                        false,
	} {
		f, err := parser.ParseFile(token.NewFileSet(), "", "package p; func f() { "+body+" }", 0)
		if err != nil {
			t.Fatal(err)
		}
		if got := dependsOnRealTime(f); got != want {
			t.Errorf("%s: found %v, want %v", body, got, want)
		}
	}
}
