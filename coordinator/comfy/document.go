// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"fmt"
	"strconv"

	"github.com/go-json-experiment/json/jsontext"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonobject"
	"github.com/distorch/distorch/internal/farm/pyjson"
)

type (
	object = jsonobject.Object[jsontext.Value]
	member = jsonobject.Member[jsontext.Value]
)

// compact checks one JSON document and returns it without white space. It escapes Python's non-finite numbers.
func compact(text []byte) (jsontext.Value, error) {
	v := jsontext.Value(bytes.Clone(pyjson.Escape(text)))
	// Unlike Compact this refuses text that is no UTF-8, as Python does.
	if err := v.Format(jsontext.AllowDuplicateNames(true), jsontext.PreserveRawStrings(true)); err != nil {
		return nil, err
	}
	return v, nil
}

// readObject parses one level of an object. The values share memory with v.
func readObject(v jsontext.Value) (*object, error) {
	if v.Kind() != '{' {
		return nil, fmt.Errorf("%s where an object is expected", kindName(v))
	}
	return jsonobject.Parse(v)
}

// fields makes an object of names and values in turn.
func fields(pairs ...any) *object {
	o := &object{}
	for i := 0; i < len(pairs); i += 2 {
		name, _ := pairs[i].(string)
		o.Set(name, encode(pairs[i+1]))
	}
	return o
}

// encode writes what the answers of this package are made of.
func encode(v any) jsontext.Value {
	switch x := v.(type) {
	case nil:
		return jsontext.Value("null")
	case jsontext.Value:
		return x
	case *object:
		return x.JSON()
	case string:
		return text(x)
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
			b = appendText(b, s)
		}
		return append(b, ']')
	case []jsontext.Value:
		return array(x...)
	default:
		panic(fmt.Sprintf("encode %T", v))
	}
}

func array(values ...jsontext.Value) jsontext.Value {
	b := []byte{'['}
	for i, v := range values {
		if i > 0 {
			b = append(b, ',')
		}
		b = append(b, v...)
	}
	return append(b, ']')
}

func text(s string) jsontext.Value { return appendText(nil, s) }

func appendText(b []byte, s string) []byte {
	out, _ := jsontext.AppendQuote(b, s) //nolint:errcheck // invalid UTF-8 becomes the replacement character, as wanted
	return out
}

// elements are the values of a compact array, parts of v.
func elements(v jsontext.Value) ([]jsontext.Value, error) {
	if v.Kind() != '[' {
		return nil, fmt.Errorf("%s where a list is expected", kindName(v))
	}
	d := jsontext.NewDecoder(bytes.NewReader(v), jsontext.AllowDuplicateNames(true))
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

// asText is the string that v is.
func asText(v jsontext.Value) (string, bool) {
	if v.Kind() != '"' {
		return "", false
	}
	b, err := jsontext.AppendUnquote(nil, v)
	return string(b), err == nil
}

func kindName(v jsontext.Value) string {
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
