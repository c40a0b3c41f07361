// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package python converts and compares JSON values as Python does, for ComfyUI's validation.
// A value is nil, bool, string, *big.Int, float64, []any or *Dict.
//
// Only coordinator/comfy and its internal packages import it.
package python

import (
	"bytes"
	"encoding/json/jsontext"
	"fmt"
	"math"
	"math/big"
	"regexp"
	"strconv"
	"strings"
	"unicode"
	"unicode/utf16"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/farm/pyjson"
)

// Dict is a dict with string keys, in order.
type Dict struct {
	Keys   []string
	Values map[string]any
}

// Exception is what Python would raise.
type Exception struct{ Class, Message string }

func (e *Exception) Error() string { return e.Message }

// Raise returns an exception of the given class.
func Raise(class, format string, args ...any) *Exception {
	return &Exception{class, fmt.Sprintf(format, args...)}
}

// maxDigits is Python's bound on the digits of an integer that is read from text.
const maxDigits = 4300

// maxValues limits the values that Parse builds, because each takes about 30 times the memory of its text.
const maxValues = 1_000_000

// Parse is json.loads(v), for up to maxValues values.
func Parse(v jsontext.Value) (any, error) {
	switch v.Kind() {
	case 'n':
		return nil, nil
	case 't':
		return true, nil
	case 'f':
		return false, nil
	case '"':
		s, ok := jsonvalue.AsText(v)
		if !ok {
			return nil, Raise("ValueError", "a string that is not valid UTF-8")
		}
		return s, nil
	case '0':
		return parseNumber(string(v))
	}
	p := parser{Decoder: jsontext.NewDecoder(bytes.NewBuffer(v), jsontext.AllowDuplicateNames(true))}
	return p.readValue()
}

// parser reads a list or a dict in one pass.
type parser struct {
	*jsontext.Decoder
	count int // of the values so far
}

func (p *parser) readValue() (any, error) {
	if p.count++; p.count > maxValues {
		return nil, Raise("ValueError", "a list or an object with more than %d values, which is the limit; send the data as a file", maxValues)
	}
	kind := p.PeekKind()
	if kind != '[' && kind != '{' {
		scalar, err := p.ReadValue()
		if err != nil {
			return nil, err
		}
		return Parse(scalar)
	}
	if _, err := p.ReadToken(); err != nil {
		return nil, err
	}
	if kind == '{' {
		return p.readDict()
	}
	list := []any{}
	for p.PeekKind() != ']' {
		element, err := p.readValue()
		if err != nil {
			return nil, err
		}
		list = append(list, element)
	}
	_, err := p.ReadToken()
	return list, err
}

// readDict reads the rest of a dict. A repeated key has its first position and its last value.
func (p *parser) readDict() (any, error) {
	d := &Dict{Values: map[string]any{}}
	for {
		token, err := p.ReadToken()
		if err != nil || token.Kind() == '}' {
			return d, err
		}
		key := token.String()
		if _, isRepeated := d.Values[key]; !isRepeated {
			d.Keys = append(d.Keys, key)
		}
		if d.Values[key], err = p.readValue(); err != nil {
			return nil, err
		}
	}
}

func parseNumber(s string) (any, error) {
	if s == pyjson.NaN {
		return math.NaN(), nil
	}
	if strings.ContainsAny(s, ".eE") {
		f, err := strconv.ParseFloat(s, 64)
		if err != nil && !math.IsInf(f, 0) {
			return nil, err
		}
		return f, nil
	}
	if len(s) > maxDigits {
		return nil, Raise("ValueError", "an integer of %d digits; the limit is %d", len(s), maxDigits)
	}
	i, ok := new(big.Int).SetString(s, 10)
	if !ok {
		return nil, Raise("ValueError", "%q is not a number", s)
	}
	return i, nil
}

// TypeName is type(v).__name__.
func TypeName(v any) string {
	switch v.(type) {
	case nil:
		return "NoneType"
	case bool:
		return "bool"
	case string:
		return "str"
	case *big.Int:
		return "int"
	case float64:
		return "float"
	case []any:
		return "list"
	default:
		return "dict"
	}
}

// Repr is repr(v).
func Repr(v any) string {
	switch x := v.(type) {
	case nil:
		return "None"
	case bool:
		if x {
			return "True"
		}
		return "False"
	case string:
		return quote(x)
	case *big.Int:
		return x.String()
	case float64:
		return pyFloat(x)
	case []any, *Dict:
		return string(appendNested(nil, v, ", ", ": ", func(scalar any) []byte { return []byte(Repr(scalar)) }))
	default:
		return fmt.Sprint(v)
	}
}

// appendNested appends the text of a value to b, in linear time at any depth. format returns the text of a key, or
// of a value that is no list or dict.
func appendNested(b []byte, v any, comma, colon string, format func(any) []byte) []byte {
	switch x := v.(type) {
	case []any:
		b = append(b, '[')
		for i, element := range x {
			if i > 0 {
				b = append(b, comma...)
			}
			b = appendNested(b, element, comma, colon, format)
		}
		return append(b, ']')
	case *Dict:
		b = append(b, '{')
		for i, key := range x.Keys {
			if i > 0 {
				b = append(b, comma...)
			}
			b = appendNested(append(append(b, format(key)...), colon...), x.Values[key], comma, colon, format)
		}
		return append(b, '}')
	}
	return append(b, format(v)...)
}

// Str is str(v).
func Str(v any) string {
	if s, ok := v.(string); ok {
		return s
	}
	return Repr(v)
}

func quote(s string) string {
	mark := byte('\'')
	if strings.Contains(s, "'") && !strings.Contains(s, `"`) {
		mark = '"'
	}
	b := []byte{mark}
	for _, r := range s {
		switch {
		case r == rune(mark) || r == '\\':
			b = append(b, '\\', byte(r))
		case r == '\n':
			b = append(b, `\n`...)
		case r == '\r':
			b = append(b, `\r`...)
		case r == '\t':
			b = append(b, `\t`...)
		case unicode.IsPrint(r):
			b = append(b, string(r)...)
		case r < 0x100:
			b = fmt.Appendf(b, `\x%02x`, r)
		case r < 0x10000:
			b = fmt.Appendf(b, `\u%04x`, r)
		default:
			b = fmt.Appendf(b, `\U%08x`, r)
		}
	}
	return string(append(b, mark))
}

// pyFloat is repr of a float: the shortest text that reads back, with an exponent
// below 1e-4 and from 1e16.
func pyFloat(f float64) string {
	switch {
	case math.IsInf(f, 1):
		return "inf"
	case math.IsInf(f, -1):
		return "-inf"
	case math.IsNaN(f):
		return "nan"
	}
	if a := math.Abs(f); a != 0 && (a < 1e-4 || a >= 1e16) {
		return strconv.FormatFloat(f, 'e', -1, 64)
	}
	s := strconv.FormatFloat(f, 'f', -1, 64)
	if !strings.Contains(s, ".") {
		s += ".0"
	}
	return s
}

var (
	nanText      = regexp.MustCompile(`^[+-]?(?i:nan)$`)
	infinityText = regexp.MustCompile(`^[+-]?(?i:inf|infinity)$`)
	integerText  = regexp.MustCompile(`^[+-]?[0-9]+(_[0-9]+)*$`)
	floatText    = regexp.MustCompile(`^[+-]?([0-9]+(_[0-9]+)*\.?([0-9]+(_[0-9]+)*)?|\.[0-9]+(_[0-9]+)*)([eE][+-]?[0-9]+(_[0-9]+)*)?$`)
)

// Int is int(v).
func Int(v any) (*big.Int, *Exception) {
	switch x := v.(type) {
	case *big.Int:
		return x, nil
	case bool:
		if x {
			return big.NewInt(1), nil
		}
		return new(big.Int), nil
	case float64:
		if math.IsNaN(x) {
			return nil, Raise("ValueError", "cannot convert float NaN to integer")
		}
		if math.IsInf(x, 0) {
			return nil, Raise("OverflowError", "cannot convert float infinity to integer")
		}
		i, _ := new(big.Float).SetFloat64(x).Int(nil)
		return i, nil
	case string:
		s := strings.TrimSpace(x)
		if !integerText.MatchString(s) {
			return nil, Raise("ValueError", "invalid literal for int() with base 10: %s", quote(x))
		}
		if len(s) > maxDigits {
			return nil, Raise("ValueError", "Exceeds the limit (%d digits) for integer string conversion: value has %d digits", maxDigits, len(s))
		}
		i, _ := new(big.Int).SetString(strings.ReplaceAll(strings.TrimPrefix(s, "+"), "_", ""), 10)
		return i, nil
	default:
		return nil, Raise("TypeError", "int() argument must be a string, a bytes-like object or a real number, not '%s'", TypeName(v))
	}
}

// Float is float(v).
func Float(v any) (float64, *Exception) {
	switch x := v.(type) {
	case float64:
		return x, nil
	case bool:
		if x {
			return 1, nil
		}
		return 0, nil
	case *big.Int:
		f, _ := new(big.Float).SetInt(x).Float64()
		if math.IsInf(f, 0) {
			return 0, Raise("OverflowError", "int too large to convert to float")
		}
		return f, nil
	case string:
		s := strings.TrimSpace(x)
		if nanText.MatchString(s) {
			return math.NaN(), nil
		}
		if !floatText.MatchString(s) && !infinityText.MatchString(s) {
			return 0, Raise("ValueError", "could not convert string to float: %s", quote(x))
		}
		f, _ := strconv.ParseFloat(strings.ReplaceAll(s, "_", ""), 64) // an overflow gives an infinity, as in Python
		return f, nil
	default:
		return 0, Raise("TypeError", "float() argument must be a string or a real number, not '%s'", TypeName(v))
	}
}

// floatJSON returns f as a JSON number. A non-finite one is escaped, as package pyjson describes.
func floatJSON(f float64) jsontext.Value {
	switch {
	case math.IsNaN(f):
		return jsontext.Value(pyjson.NaN)
	case math.IsInf(f, 1):
		return jsontext.Value(pyjson.Infinity)
	case math.IsInf(f, -1):
		return jsontext.Value(pyjson.NegativeInfinity)
	}
	return jsontext.Value(pyFloat(f))
}

func isNaN(v any) bool {
	f, ok := v.(float64)
	return ok && math.IsNaN(f)
}

// Bool is bool(v).
func Bool(v any) bool {
	switch x := v.(type) {
	case nil:
		return false
	case bool:
		return x
	case string:
		return x != ""
	case *big.Int:
		return x.Sign() != 0
	case float64:
		return x != 0
	case []any:
		return len(x) > 0
	case *Dict:
		return len(x.Keys) > 0
	default:
		return true
	}
}

// exact is v as a number without loss, with bool as 0 and 1.
func exact(v any) (*big.Float, bool) {
	switch x := v.(type) {
	case bool:
		if x {
			return big.NewFloat(1), true
		}
		return new(big.Float), true
	case *big.Int:
		return new(big.Float).SetInt(x), true
	case float64:
		if math.IsNaN(x) { // callers test isNaN
			return new(big.Float), true
		}
		return big.NewFloat(x), true
	default:
		return nil, false
	}
}

// Compare is the order of a and b; sign is how Python writes the comparison.
// The order is 0 if a number is NaN, which is neither smaller nor bigger than any other.
func Compare(a, b any, sign string) (int, *Exception) {
	x, numberA := exact(a)
	y, numberB := exact(b)
	if numberA && numberB {
		if isNaN(a) || isNaN(b) {
			return 0, nil
		}
		return x.Cmp(y), nil
	}
	s, textA := a.(string)
	t, textB := b.(string)
	if textA && textB {
		return strings.Compare(s, t), nil
	}
	return 0, Raise("TypeError", "'%s' not supported between instances of '%s' and '%s'", sign, TypeName(a), TypeName(b))
}

// Equal is a == b.
func Equal(a, b any) bool {
	if c, err := Compare(a, b, "=="); err == nil {
		return c == 0 && !isNaN(a) && !isNaN(b)
	}
	switch x := a.(type) {
	case nil:
		return b == nil
	case []any:
		y, ok := b.([]any)
		if !ok || len(x) != len(y) {
			return false
		}
		for i := range x {
			if !Equal(x[i], y[i]) {
				return false
			}
		}
		return true
	case *Dict:
		y, ok := b.(*Dict)
		if !ok || len(x.Keys) != len(y.Keys) {
			return false
		}
		for k, v := range x.Values {
			w, has := y.Values[k]
			if !has || !Equal(v, w) {
				return false
			}
		}
		return true
	default:
		return false
	}
}

// Encode is v as JSON, floats as Python writes them.
func Encode(v any) jsontext.Value {
	switch x := v.(type) {
	case *big.Int:
		return jsontext.Value(x.String())
	case float64:
		return floatJSON(x)
	case []any, *Dict:
		return appendNested(nil, v, ",", ":", func(scalar any) []byte { return Encode(scalar) })
	default:
		return jsonvalue.Encode(v)
	}
}

// DumpsLength returns the length of json.dumps(v), which puts a space after separators and escapes all but ASCII.
func DumpsLength(v any) (n int) {
	switch x := v.(type) {
	case string:
		for _, r := range x {
			switch {
			case strings.ContainsRune("\"\\\b\f\n\r\t", r):
				n += len(`\n`)
			case r < ' ' || r > '~':
				n += len(`\u0000`) * utf16.RuneLen(r)
			default:
				n++
			}
		}
		return n + len(`""`)
	case []any:
		for _, element := range x {
			n += DumpsLength(element) + len(", ")
		}
	case *Dict:
		for key, value := range x.Values {
			n += DumpsLength(key) + len(": ") + DumpsLength(value) + len(", ")
		}
	default:
		return len(pyjson.Restore(Encode(v)))
	}
	return max(n, len("[]")) // The brackets take the place of the last separator.
}
