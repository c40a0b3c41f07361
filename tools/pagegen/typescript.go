// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"

	"go.yaml.in/yaml/v4"
)

// schema holds the keywords of JSON Schema that affect a TypeScript type.
type schema struct {
	Ref                  string             `yaml:"$ref"`
	Defs                 map[string]*schema `yaml:"$defs"`
	Description          string             `yaml:"description"`
	Type                 any                `yaml:"type"` // a name or a list of names
	Const                any                `yaml:"const"`
	Enum                 []any              `yaml:"enum"`
	AllOf                []*schema          `yaml:"allOf"`
	AnyOf                []*schema          `yaml:"anyOf"`
	OneOf                []*schema          `yaml:"oneOf"`
	Items                *schema            `yaml:"items"`
	Properties           map[string]*schema `yaml:"properties"`
	Required             []string           `yaml:"required"`
	AdditionalProperties *schema            `yaml:"additionalProperties"`

	rejectsAll bool // the schema is the literal false
}

// UnmarshalYAML also accepts the boolean schemas true and false.
func (s *schema) UnmarshalYAML(node *yaml.Node) error {
	if node.Kind == yaml.ScalarNode {
		s.rejectsAll = node.Value == "false"
		return nil
	}
	type keywords schema
	return node.Decode((*keywords)(s))
}

// generateTypes returns api.gen.ts, with one type for each schema of the HTTP API and of a plan.
func generateTypes(root string) ([]byte, error) {
	var openAPI struct {
		Components struct {
			Schemas map[string]*schema `yaml:"schemas"`
		} `yaml:"components"`
	}
	var plan schema
	for file, into := range map[string]any{"coordinator/web/openapi.yaml": &openAPI, "docs/schema/plan.schema.json": &plan} {
		text, err := os.ReadFile(filepath.Join(root, file))
		if err != nil {
			return nil, err
		}
		if err := yaml.Unmarshal(text, into); err != nil {
			return nil, fmt.Errorf("%s: %w", file, err)
		}
	}
	byRef := map[string]*schema{planFile: &plan}
	for name, s := range plan.Defs {
		byRef["#/$defs/"+name] = s
	}
	for name, s := range openAPI.Components.Schemas {
		byRef["#/components/schemas/"+name] = s
	}
	return declareTypes(byRef)
}

const planFile = "plan.schema.json"

// declareTypes returns the declarations of the schemas, sorted by name.
func declareTypes(byRef map[string]*schema) ([]byte, error) {
	t := translator{byName: map[string]*schema{}}
	for ref, s := range byRef {
		name := typeName(ref)
		if t.byName[name] != nil {
			return nil, fmt.Errorf("two schemas give the type %s: rename the one in openapi.yaml", name)
		}
		t.byName[name] = s
	}
	text := []byte("// " + generatedMark + "\n")
	for _, name := range slices.Sorted(maps.Keys(t.byName)) {
		s := t.byName[name]
		text = fmt.Appendf(text, "\n%sexport type %s = %s;\n", docComment(s, ""), name, t.translate(s, ""))
	}
	if len(t.unresolved) > 0 {
		return nil, fmt.Errorf("no schema is defined for the references %q", t.unresolved)
	}
	return text, nil
}

// typeName returns the name of the type that a $ref points to, or "" for an unsupported reference.
func typeName(ref string) string {
	if name, ok := strings.CutPrefix(ref, "#/components/schemas/"); ok {
		if name == "Error" { // It would shadow JavaScript's class.
			return "ErrorBody"
		}
		return name
	}
	if _, def, ok := strings.Cut(ref, "#/$defs/"); ok {
		words := []string{"Plan"}
		for _, word := range strings.FieldsFunc(def, func(r rune) bool { return r == '_' }) {
			words = append(words, strings.ToUpper(word[:1]), word[1:])
		}
		return strings.Join(words, "")
	}
	if strings.HasSuffix(ref, planFile) {
		return "PlanReport"
	}
	return ""
}

// translator converts schemas to type expressions, and collects the references that lead nowhere.
type translator struct {
	byName     map[string]*schema
	unresolved []string
}

// translate returns the intersection of everything that s requires.
func (t *translator) translate(s *schema, indent string) string {
	if s == nil {
		return "unknown"
	}
	var parts []string
	if s.Ref != "" {
		if t.byName[typeName(s.Ref)] == nil {
			t.unresolved = append(t.unresolved, s.Ref)
		}
		parts = append(parts, typeName(s.Ref))
	}
	for _, part := range s.AllOf {
		parts = append(parts, t.translate(part, indent))
	}
	var alternatives []string
	for _, alternative := range slices.Concat(s.AnyOf, s.OneOf) {
		alternatives = append(alternatives, t.translate(alternative, indent))
	}
	parts = append(parts, union(alternatives), union(t.ownTypes(s, indent)))
	parts = slices.DeleteFunc(parts, func(part string) bool { return part == "unknown" })
	switch len(parts) {
	case 0:
		return "unknown"
	case 1:
		return parts[0]
	}
	return "(" + strings.Join(parts, ") & (") + ")"
}

func union(types []string) string {
	if len(types) == 0 || slices.Contains(types, "unknown") {
		return "unknown"
	}
	return strings.Join(types, " | ")
}

// ownTypes returns the alternatives that the keywords const, enum and type allow.
func (t *translator) ownTypes(s *schema, indent string) (types []string) {
	if s.Const != nil {
		return []string{literal(s.Const)}
	}
	for _, value := range s.Enum {
		types = append(types, literal(value))
	}
	if types != nil {
		return types
	}
	names, isList := s.Type.([]any)
	switch {
	case s.Type == nil && s.Properties != nil:
		names = []any{"object"}
	case s.Type != nil && !isList:
		names = []any{s.Type}
	}
	for _, name := range names {
		switch name {
		case "object":
			types = append(types, t.objectType(s, indent))
		case "array":
			types = append(types, "Array<"+t.translate(s.Items, indent)+">")
		case "integer":
			types = append(types, "number")
		default:
			types = append(types, fmt.Sprint(name))
		}
	}
	return types
}

var identifier = regexp.MustCompile(`^[A-Za-z_]\w*$`)

func (t *translator) objectType(s *schema, indent string) string {
	if len(s.Properties) == 0 {
		if s.AdditionalProperties != nil && s.AdditionalProperties.rejectsAll {
			return "Record<string, never>"
		}
		return "{ [key: string]: " + t.translate(s.AdditionalProperties, indent) + " }"
	}
	text, inner := []byte("{\n"), indent+"  "
	for _, name := range slices.Sorted(maps.Keys(s.Properties)) {
		key, property := name, s.Properties[name]
		if !identifier.MatchString(name) {
			key = literal(name)
		}
		if !slices.Contains(s.Required, name) {
			key += "?"
		}
		text = fmt.Appendf(text, "%s%s%s: %s;\n", docComment(property, inner), inner, key, t.translate(property, inner))
	}
	return string(text) + indent + "}"
}

// literal returns the literal type of a value.
func literal(value any) string {
	text, err := json.Marshal(value)
	if err != nil {
		return "unknown"
	}
	return string(text)
}

func docComment(s *schema, indent string) string {
	if s == nil || s.Description == "" {
		return ""
	}
	return indent + "/** " + strings.ReplaceAll(strings.Join(strings.Fields(s.Description), " "), "*/", `*\/`) + " */\n"
}
