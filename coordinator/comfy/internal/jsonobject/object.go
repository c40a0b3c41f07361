// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package jsonobject reads and edits one level of a JSON object. Members keep their order, because
// ComfyUI shows inputs in that order. Values keep their exact text, because seeds have 64 bits.
// A repeated name has its first position and its last value, as in a Python dict.
//
// Only coordinator/comfy and the packages below it import it.
package jsonobject

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	"errors"
	"fmt"
	"maps"
	"slices"
)

// maxUnindexed is the largest number of members that are searched linearly.
const maxUnindexed = 16

// ErrNotObject reports that a text does not begin with a JSON object.
var ErrNotObject = errors.New("not a JSON object")

// Object is an ordered JSON object. V is the caller's type for encoded JSON: json.RawMessage or
// jsontext.Value. The zero value is an empty object. All methods except Set treat nil as empty.
type Object[V ~[]byte] struct {
	members []Member[V]
	index   map[string]int // positions by name, or nil up to maxUnindexed members
}

// Member is a name and its encoded value. An empty value is written as null.
type Member[V ~[]byte] struct {
	Name  string
	Value V
}

// Parse reads the object at the start of text, and ignores any text after it. The values share
// memory with text. Invalid UTF-8 and lone surrogates are errors. After an error the object is nil.
func Parse[V ~[]byte](text V) (*Object[V], error) {
	o, err := parse(text, jsontext.AllowInvalidUTF8(false))
	if err != nil {
		return nil, err
	}
	return o, nil
}

// ParseLenient is Parse for the answers of workers. It accepts invalid UTF-8 and lone surrogates,
// which Python writes for file names that it cannot decode. Values keep them, and names get U+FFFD
// instead. After a syntax error the object holds the members that precede the error.
func ParseLenient[V ~[]byte](text V) (*Object[V], error) {
	return parse(text, jsontext.AllowInvalidUTF8(true))
}

func parse[V ~[]byte](text V, utf8 jsontext.Options) (*Object[V], error) {
	// The decoder reads a bytes.Buffer in place, whereas it copies from any other reader.
	d := jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true), utf8)
	first, err := d.ReadToken()
	if err != nil {
		return nil, fmt.Errorf("%w: %w", ErrNotObject, err)
	}
	if first.Kind() != '{' {
		return nil, ErrNotObject
	}
	o := &Object[V]{}
	for {
		token, err := d.ReadToken()
		if err != nil || token.Kind() == '}' {
			return o, err
		}
		name := token.String() // the next read invalidates the token
		value, err := d.ReadValue()
		if err != nil {
			return o, err
		}
		end := int(d.InputOffset())
		o.Set(name, text[end-len(value):end:end])
	}
}

// Members returns the members in order, without copying them. The caller may assign to a member's
// Value, but not to its Name.
func (o *Object[V]) Members() []Member[V] {
	if o == nil {
		return nil
	}
	return o.members
}

// Names returns the names in order. The result is never nil.
func (o *Object[V]) Names() []string {
	names := []string{}
	for _, m := range o.Members() {
		names = append(names, m.Name)
	}
	return names
}

func (o *Object[V]) find(name string) (position int, found bool) {
	if o != nil && o.index != nil {
		position, found = o.index[name]
		return position, found
	}
	position = slices.IndexFunc(o.Members(), func(m Member[V]) bool { return m.Name == name })
	return position, position >= 0
}

// Get returns a member's value, and whether the member exists.
func (o *Object[V]) Get(name string) (V, bool) {
	i, found := o.find(name)
	if !found {
		return nil, false
	}
	return o.members[i].Value, true
}

// Text returns a member's string, or "" if the member is missing or not a string. Invalid UTF-8 and
// lone surrogates become U+FFFD.
func (o *Object[V]) Text(name string) string {
	value, _ := o.Get(name)
	s, _ := Unquote(value)
	return s
}

// Unquote returns the string that value encodes, and whether it is a string. Invalid UTF-8 and lone
// surrogates become U+FFFD.
func Unquote(value []byte) (string, bool) {
	if value = bytes.TrimSpace(value); len(value) == 0 || value[0] != '"' {
		return "", false
	}
	if text, err := jsontext.AppendUnquote(nil, value); err == nil { // several times faster than Unmarshal
		return string(text), true
	}
	var s string
	err := json.Unmarshal(value, &s)
	return s, err == nil
}

// Set replaces a member's value in place, or appends the member.
func (o *Object[V]) Set(name string, value V) {
	if i, found := o.find(name); found {
		o.members[i].Value = value
		return
	}
	o.members = append(o.members, Member[V]{name, value})
	switch {
	case o.index != nil:
		o.index[name] = len(o.members) - 1
	case len(o.members) > maxUnindexed:
		o.index = make(map[string]int, 2*len(o.members))
		for i, m := range o.members {
			o.index[m.Name] = i
		}
	}
}

// Clone returns a copy whose members can be set without changing o. The result is never nil.
func (o *Object[V]) Clone() *Object[V] {
	if o == nil {
		return &Object[V]{}
	}
	return &Object[V]{slices.Clone(o.members), maps.Clone(o.index)}
}

// With returns a copy in which one member is set.
func (o *Object[V]) With(name string, value V) *Object[V] { return o.Merge(Member[V]{name, value}) }

// Merge returns a copy in which the given members are set.
func (o *Object[V]) Merge(members ...Member[V]) *Object[V] {
	out := o.Clone()
	for _, m := range members {
		out.Set(m.Name, m.Value)
	}
	return out
}

// Filter returns a copy with only the members whose names satisfy keep.
func (o *Object[V]) Filter(keep func(name string) bool) *Object[V] {
	out := &Object[V]{}
	for _, m := range o.Members() {
		if keep(m.Name) {
			out.Set(m.Name, m.Value)
		}
	}
	return out
}

// Without returns a copy without the named members, or o itself if it has none of them.
func (o *Object[V]) Without(names ...string) *Object[V] {
	if !slices.ContainsFunc(names, func(name string) bool { _, found := o.find(name); return found }) {
		return o
	}
	return o.Filter(func(name string) bool { return !slices.Contains(names, name) })
}

// JSON returns the encoded object. It copies the values without checking them.
func (o *Object[V]) JSON() V {
	b := []byte{'{'}
	for i, m := range o.Members() {
		if i > 0 {
			b = append(b, ',')
		}
		b, _ = jsontext.AppendQuote(b, m.Name) //nolint:errcheck // invalid UTF-8 becomes U+FFFD, as intended
		b = append(b, ':')
		if len(m.Value) == 0 {
			b = append(b, "null"...)
		}
		b = append(b, m.Value...)
	}
	return append(b, '}')
}
