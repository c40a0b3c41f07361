// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"crypto/rand"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/evanw/esbuild/pkg/api"
	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v4"
)

const thirdParty = "../../internal/page/third_party"

func parseSchema(t *testing.T, text string) *schema {
	t.Helper()
	var s schema
	if err := yaml.Unmarshal([]byte(text), &s); err != nil {
		t.Fatal(err)
	}
	return &s
}

func TestTranslate(t *testing.T) {
	for text, want := range map[string]string{
		`{}`:                        `unknown`,
		`{type: [integer, "null"]}`: `number | null`,
		`{const: false}`:            `false`,
		`{type: array, items: {enum: [a, 1, null]}}`:                        `Array<"a" | 1 | null>`,
		`{type: object, additionalProperties: {type: string}}`:              `{ [key: string]: string }`,
		`{type: object, additionalProperties: false}`:                       `Record<string, never>`,
		`{required: [b], properties: {b: {type: boolean}, a-b: true}}`:      `{ "a-b"?: unknown; b: boolean; }`,
		`{properties: {a: {type: string, description: "*/"}}}`:              `{ /** *\/ */ a?: string; }`,
		`{oneOf: [{$ref: "#/components/schemas/Error"}, {type: "null"}]}`:   `ErrorBody | null`,
		`{allOf: [{$ref: "#/$defs/what_if"}], properties: {a: {const: 1}}}`: `(PlanWhatIf) & ({ a?: 1; })`,
		`{$ref: "../../docs/schema/plan.schema.json"}`:                      `PlanReport`,
	} {
		got := new(translator).translate(parseSchema(t, text), "")
		if got = strings.Join(strings.Fields(got), " "); got != want {
			t.Errorf("%s gives %s, want %s", text, got, want)
		}
	}
}

func TestInvalidSchemasAreRefused(t *testing.T) {
	for want, byRef := range map[string]map[string]*schema{
		"Missing":   {"#/components/schemas/A": {Ref: "#/components/schemas/Missing"}},
		"PlanStage": {"#/components/schemas/PlanStage": {}, "#/$defs/stage": {}},
	} {
		if _, err := declareTypes(byRef); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error that names %s", err, want)
		}
	}
}

func TestChangedLibraryIsRefused(t *testing.T) {
	dir := t.TempDir()
	if err := os.CopyFS(dir, os.DirFS(thirdParty)); err != nil {
		t.Fatal(err)
	}
	if err := writeFiles(filepath.Join(dir, "preact", "dist"), map[string][]byte{"preact.mjs": nil}); err != nil {
		t.Fatal(err)
	}
	if _, err := loadLibraries(dir); err == nil || !strings.Contains(err.Error(), "preact.mjs has the checksum") {
		t.Errorf("got %v, want an error about the checksum of preact.mjs", err)
	}
}

func TestLargeBundleIsRefused(t *testing.T) {
	half := make([]byte, maxGzippedBytes/2)
	if _, err := rand.Read(half); err != nil {
		t.Fatal(err)
	}
	if err := checkSize(map[string][]byte{"page.js": half}); err != nil {
		t.Error(err)
	}
	if err := checkSize(map[string][]byte{"page.js": half, "page.css": half}); err == nil {
		t.Error("two files that exceed the limit together are accepted")
	}
}

func TestBundleDoesNotDependOnTheFolder(t *testing.T) {
	libraries, err := loadLibraries(thirdParty)
	if err != nil {
		t.Fatal(err)
	}
	compileCopy := func() map[string][]byte {
		dir := t.TempDir()
		if err := os.CopyFS(dir, os.DirFS(filepath.Dir(thirdParty))); err != nil {
			t.Fatal(err)
		}
		files, err := compile(dir, libraries, []api.EntryPoint{{InputPath: "src/main.tsx", OutputPath: "page"}})
		if err != nil || len(files) != 2 {
			t.Fatalf("got %d files and the error %v, want a script and a style sheet", len(files), err)
		}
		return files
	}
	if !cmp.Equal(compileCopy(), compileCopy()) {
		t.Error("equal sources in two folders give different bundles")
	}
}
