// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package jsonvalue reads and builds the JSON documents of ComfyUI's API, and keeps their bytes.
//
// Only coordinator/comfy and its internal packages import it.
package jsonvalue

import (
	"bytes"
	"encoding/json/jsontext"
	"fmt"
	"strconv"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonobject"
	"github.com/distorch/distorch/coordinator/farm/pyjson"
)

type (
	// Object is an ordered JSON object.
	Object = jsonobject.Object[jsontext.Value]
	// Member is a member of an Object.
	Member = jsonobject.Member[jsontext.Value]
)

// maxDepth is the limit of package jsontext.
const maxDepth = 10_000

// Compact checks one JSON document and returns it without white space. It escapes Python's non-finite numbers.
func Compact(text []byte) (jsontext.Value, error) {
	v := jsontext.Value(bytes.Clone(pyjson.Escape(text)))
	// Unlike Compact this refuses text that is no UTF-8, as Python does.
	if err := v.Format(jsontext.AllowDuplicateNames(true), jsontext.PreserveRawStrings(true)); err != nil {
		if strings.Contains(err.Error(), "exceeded max depth") { // the library exports no such error
			err = fmt.Errorf("its lists and objects are nested deeper than the limit of %d levels", maxDepth)
		}
		return nil, err
	}
	return v, nil
}

// ReadObject parses one level of an object. The values share memory with v.
func ReadObject(v jsontext.Value) (*Object, error) {
	if v.Kind() != '{' {
		return nil, fmt.Errorf("%s where an object is expected", KindName(v))
	}
	return jsonobject.Parse(v)
}

// Fields builds an object from alternating names and values.
func Fields(pairs ...any) *Object {
	o := &Object{}
	for i := 0; i < len(pairs); i += 2 {
		name, _ := pairs[i].(string)
		o.Set(name, Encode(pairs[i+1]))
	}
	return o
}

// Encode returns v as JSON. It panics for a type that it does not list.
func Encode(v any) jsontext.Value {
	switch x := v.(type) {
	case nil:
		return jsontext.Value("null")
	case jsontext.Value:
		return x
	case *Object:
		return x.JSON()
	case string:
		return Text(x)
	case bool:
		return strconv.AppendBool(nil, x)
	case int:
		return strconv.AppendInt(nil, int64(x), 10)
	case int64:
		return strconv.AppendInt(nil, x, 10)
	case []string:
		b := []byte{'['}
		for i, s := range x {
			if i > 0 {
				b = append(b, ',')
			}
			b = AppendText(b, s)
		}
		return append(b, ']')
	case []jsontext.Value:
		return Array(x...)
	default:
		panic(fmt.Sprintf("encode %T", v))
	}
}

// Array returns a list of the values.
func Array(values ...jsontext.Value) jsontext.Value {
	b := []byte{'['}
	for i, v := range values {
		if i > 0 {
			b = append(b, ',')
		}
		b = append(b, v...)
	}
	return append(b, ']')
}

// Text returns s as a JSON string.
func Text(s string) jsontext.Value { return AppendText(nil, s) }

// AppendText appends s as a JSON string.
func AppendText(b []byte, s string) []byte {
	out, _ := jsontext.AppendQuote(b, s) //nolint:errcheck // invalid UTF-8 becomes the replacement character, as wanted
	return out
}

// Elements returns the values of a compact array. They share memory with v.
func Elements(v jsontext.Value) ([]jsontext.Value, error) {
	if v.Kind() != '[' {
		return nil, fmt.Errorf("%s where a list is expected", KindName(v))
	}
	d := jsontext.NewDecoder(bytes.NewBuffer(v), jsontext.AllowDuplicateNames(true))
	if _, err := d.ReadToken(); err != nil {
		return nil, err
	}
	var out []jsontext.Value
	for d.PeekKind() != ']' {
		value, err := d.ReadValue()
		if err != nil {
			return nil, err
		}
		end := int(d.InputOffset())
		out = append(out, v[end-len(value):end:end])
	}
	return out, nil
}

// AsText returns the string that v encodes. It reports false for another type and for invalid UTF-8.
func AsText(v jsontext.Value) (string, bool) {
	if v.Kind() != '"' {
		return "", false
	}
	b, err := jsontext.AppendUnquote(nil, v)
	return string(b), err == nil
}

// KindName names the type of v for an error message.
func KindName(v jsontext.Value) string {
	switch v.Kind() {
	case 'n':
		return "null"
	case 't', 'f':
		return "a boolean"
	case '"':
		return "a text"
	case '0':
		return "a number"
	case '{':
		return "an object"
	case '[':
		return "a list"
	default:
		return "no value"
	}
}

// Get returns the value of a member, or nil.
func Get(o *Object, name string) jsontext.Value {
	v, _ := o.Get(name)
	return v
}
