// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package house

import (
	"fmt"
	"io/fs"
	"maps"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"go.yaml.in/yaml/v4"
)

// nameRecords holds gzipped text files that together list the released names.
// Each line has a kind and a name: "flag plan --coordinator".
const nameRecords = "testdata/names"

// TestReleasedNames checks that no released command, flag, configuration key, HTTP route or property,
// gRPC method or field, node class or node input disappears. It only reads files.
func TestReleasedNames(t *testing.T) {
	current := map[string]bool{}
	for _, name := range slices.Concat(
		listCommands(contents(t, "docs/reference/cli.md")),
		listKeys(contents(t, "docs/reference/configuration.md")),
		listHTTPNames(t, contents(t, "coordinator/web/openapi.yaml")),
		listSourceNames(t),
	) {
		current[name] = true
	}
	if *recordNames != "" {
		writeRecord(t, nameRecords, *recordNames, current)
	}
	for _, name := range slices.Sorted(maps.Keys(readRecords(t, nameRecords))) {
		if !current[name] {
			t.Errorf("removed, hidden or changed: %s; restore it, and add its successor beside it", name)
		}
	}
}

var (
	commandHeading = regexp.MustCompile(`^#{2,3} distorch\b ?(.*)`)
	flagRow        = regexp.MustCompile("^\\| `(?:-\\w, )?(--[\\w-]+)")
	keyRow         = regexp.MustCompile("(?m)^\\| `([\\w.]+)`<br>")
)

// listCommands returns the commands and flags of the command reference. The root command is named ".".
// The tests of cmd/distorch keep this page, and that of listKeys, equal to the program.
func listCommands(page string) (names []string) {
	var command string
	var globalFlags []string // The page lists them once, with the root command.
	isGlobal := false
	for line := range strings.Lines(page) {
		if m := commandHeading.FindStringSubmatch(line); m != nil {
			command, isGlobal = ".", false
			if m[1] != "" {
				command = m[1]
				names = append(names, "command "+command)
			}
			for _, flag := range globalFlags {
				names = append(names, "flag "+command+" "+flag)
			}
		} else if m := flagRow.FindStringSubmatch(line); m != nil {
			names = append(names, "flag "+command+" "+m[1])
			if isGlobal {
				globalFlags = append(globalFlags, m[1])
			}
		} else if strings.HasPrefix(line, "| Global flags |") {
			isGlobal = true
		}
	}
	return names
}

func listKeys(page string) []string { return listMatches("key ", keyRow, page) }

// listMatches returns the first group of each match, after a prefix.
func listMatches(prefix string, pattern *regexp.Regexp, text string) (names []string) {
	for _, m := range pattern.FindAllStringSubmatch(text, -1) {
		names = append(names, prefix+m[1])
	}
	return names
}

// listHTTPNames returns the routes of an OpenAPI document, and each property with the keys that lead to it.
func listHTTPNames(t *testing.T, text string) (names []string) {
	t.Helper()
	var document yaml.Node
	if err := yaml.Unmarshal([]byte(text), &document); err != nil {
		t.Fatalf("openapi.yaml: %v", err)
	}
	var walk func(node *yaml.Node, keys []string, hasProperties bool)
	walk = func(node *yaml.Node, keys []string, hasProperties bool) {
		if node.Kind != yaml.MappingNode {
			return
		}
		for pair := range slices.Chunk(node.Content, 2) {
			key, value := pair[0].Value, pair[1]
			if key == "properties" && !hasProperties {
				walk(value, keys, true)
				continue
			}
			inner := append(slices.Clone(keys), key)
			if hasProperties {
				names = append(names, "property "+strings.Join(inner, "."))
			} else if len(keys) == 2 && keys[0] == "paths" && key != "parameters" {
				names = append(names, "route "+key+" "+keys[1])
			}
			walk(value, inner, false)
		}
	}
	walk(document.Content[0], nil, false)
	return names
}

// listSourceNames returns the names of the proto files and of the node pack's classes.
func listSourceNames(t *testing.T) (names []string) {
	t.Helper()
	sources(t, func(name string, _ fs.FileInfo) {
		switch folder := path.Dir(name); {
		case within(folder, "proto") && path.Ext(name) == ".proto":
			names = append(names, listProtoNames(contents(t, name))...)
		case folder == "comfyui/nodes" && path.Ext(name) == ".py":
			names = append(names, listNodeNames(contents(t, name))...)
		}
	})
	return names
}

var (
	protoComment   = regexp.MustCompile(`//.*`)
	protoStatement = regexp.MustCompile(`\s*([^{};]*)([{};])`)
	protoField     = regexp.MustCompile(`^(?:repeated |optional )?(.+ \w+ = \d+)`)
	protoMethod    = regexp.MustCompile(`^rpc (\w+)`)
)

// listProtoNames returns the methods of a proto file, and each field with its type and number.
func listProtoNames(text string) (names []string) {
	scopes := []string{""} // For each open brace, the enclosing service or nested messages.
	for _, m := range protoStatement.FindAllStringSubmatch(protoComment.ReplaceAllString(text, ""), -1) {
		statement, scope := strings.Join(strings.Fields(m[1]), " "), scopes[len(scopes)-1]
		keyword, declared, _ := strings.Cut(statement, " ")
		if method := protoMethod.FindStringSubmatch(statement); method != nil {
			names = append(names, fmt.Sprintf("rpc %s.%s", scope, method[1]))
		} else if field := protoField.FindStringSubmatch(statement); field != nil {
			names = append(names, fmt.Sprintf("field %s %s", scope, field[1]))
		}
		switch {
		case m[2] == "}":
			scopes = scopes[:len(scopes)-1]
		case m[2] == "{" && (keyword == "message" || keyword == "service"):
			scopes = append(scopes, strings.TrimPrefix(scope+"."+declared, "."))
		case m[2] == "{":
			scopes = append(scopes, scope)
		}
	}
	return names
}

var (
	nodeTable     = regexp.MustCompile(`(?ms)^(?:NODE_CLASS_MAPPINGS|NODES)\b[^\n]*= \{$.*?^\}`)
	nodeEntry     = regexp.MustCompile(`(?m)^ +"(\w+)":`)
	nodeFunction  = regexp.MustCompile(`def (?:load|run|show|make)\(\s*self([^)]*)`)
	nodeParameter = regexp.MustCompile(`,\s*(\w+)`)
	subscript     = regexp.MustCompile(`\[[^\]]*\]`)
)

// listNodeNames returns the classes that a Python file registers, and the named parameters of its nodes' functions.
// ComfyUI passes each input as the parameter of the same name.
func listNodeNames(text string) []string {
	names := listMatches("node ", nodeEntry, nodeTable.FindString(text))
	if strings.Contains(text, "def INPUT_TYPES") {
		for _, m := range nodeFunction.FindAllStringSubmatch(text, -1) {
			names = append(names, listMatches("input ", nodeParameter, subscript.ReplaceAllString(m[1], ""))...)
		}
	}
	return names
}
