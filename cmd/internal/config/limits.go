// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"cmp"
	"encoding/json"
	"encoding/json/jsontext"
	"fmt"
	"strings"

	"github.com/pelletier/go-toml/v2/unstable"
	"go.yaml.in/yaml/v4"
)

// viper's decoders take quadratic time in the number of keys, and viper builds every key's full name. So
// a pass over the syntax checks these limits first.
const (
	maxKeys     = 500
	maxKeyBytes = 200 // with the key's sections, so it also limits the depth
	maxValues   = 10_000
)

// sizeCounter counts the keys and values of a file.
type sizeCounter struct{ keys, values int }

// checkSize returns an error if a file of a kind exceeds a limit. It leaves syntax errors to the decoder.
func checkSize(kind, text string) error {
	var c sizeCounter
	if kind == "toml" {
		return c.countTOML(text)
	}
	if kind == "json" && json.Valid([]byte(text)) {
		return c.countJSON(jsontext.NewDecoder(strings.NewReader(text), jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true)), 0)
	}
	var doc yaml.Node
	if yaml.Load([]byte(text), &doc) != nil {
		return nil //nolint:nilerr // see above
	}
	return c.countYAML(&doc, 0)
}

// addKey counts a key of a section, and returns the length of its full name with a separator.
func (c *sizeCounter) addKey(sectionBytes int, name string) (int, error) {
	if c.keys++; c.keys > maxKeys {
		return 0, fmt.Errorf("it has more than the limit of %d keys; check that it is the right file", maxKeys)
	}
	if sectionBytes+len(name) > maxKeyBytes {
		return 0, fmt.Errorf("the key %.40q is longer than the limit of %d bytes, including its sections; check that it is the right file", name, maxKeyBytes)
	}
	return sectionBytes + len(name) + 1, nil
}

func (c *sizeCounter) addValue() error {
	if c.values++; c.values > maxValues {
		return fmt.Errorf("it has more than the limit of %d values; check that it is the right file", maxValues)
	}
	return nil
}

// countYAML counts an alias as often as it is used.
func (c *sizeCounter) countYAML(n *yaml.Node, sectionBytes int) error {
	if err := c.addValue(); err != nil {
		return err
	}
	if n.Alias != nil {
		return c.countYAML(n.Alias, sectionBytes)
	}
	keyBytes := sectionBytes
	for i, child := range n.Content {
		var err error
		if n.Kind == yaml.MappingNode && i%2 == 0 {
			keyBytes, err = c.addKey(sectionBytes, cmp.Or(child.Alias, child).Value)
		}
		if err == nil {
			err = c.countYAML(child, keyBytes)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// countJSON counts the next value of a decoder.
func (c *sizeCounter) countJSON(d *jsontext.Decoder, sectionBytes int) error {
	first, err := d.ReadToken()
	if err == nil {
		err = c.addValue()
	}
	kind := first.Kind()
	if err != nil || kind != '{' && kind != '[' {
		return err
	}
	for d.PeekKind() != '}' && d.PeekKind() != ']' {
		keyBytes := sectionBytes
		if kind == '{' {
			name, err := d.ReadToken()
			if err != nil {
				return err
			}
			if keyBytes, err = c.addKey(sectionBytes, name.String()); err != nil {
				return err
			}
		}
		if err := c.countJSON(d, keyBytes); err != nil {
			return err
		}
	}
	_, err = d.ReadToken()
	return err
}

func (c *sizeCounter) countTOML(text string) error {
	var p unstable.Parser
	p.Reset([]byte(text))
	for tableBytes := 0; p.NextExpression(); {
		var err error
		if n := p.Expression(); n.Kind == unstable.KeyValue {
			err = c.countTOMLNode(n, tableBytes)
		} else {
			tableBytes, err = c.addTOMLKey(n, 0)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// addTOMLKey is addKey for the dotted key of a table or an assignment.
func (c *sizeCounter) addTOMLKey(n *unstable.Node, sectionBytes int) (int, error) {
	var parts []string
	for key := n.Key(); key.Next() && len(parts) <= maxKeyBytes+1; {
		parts = append(parts, string(key.Node().Data))
	}
	return c.addKey(sectionBytes, strings.Join(parts, "."))
}

func (c *sizeCounter) countTOMLNode(n *unstable.Node, sectionBytes int) error {
	if n.Kind == unstable.KeyValue {
		keyBytes, err := c.addTOMLKey(n, sectionBytes)
		if err != nil {
			return err
		}
		return c.countTOMLNode(n.Value(), keyBytes)
	}
	err := c.addValue()
	for children := n.Children(); err == nil && children.Next(); {
		err = c.countTOMLNode(children.Node(), sectionBytes)
	}
	return err
}
