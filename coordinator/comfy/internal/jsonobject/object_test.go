// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package jsonobject

import (
	"errors"
	"strconv"
	"testing"
)

func TestParse(t *testing.T) {
	for _, c := range []struct {
		name, text, want string
		isLenientOnly    bool
	}{
		{"empty", `{}`, `{}`, false},
		{"repeated name", `{"b":1,"a":18446744073709551615,"b":2e0}`, `{"b":2e0,"a":18446744073709551615}`, false},
		{"white space", ` { "a" : [1, 2] } `, `{"a":[1, 2]}`, false},
		{"trailing text", `{"a":1} x`, `{"a":1}`, false},
		{"lone surrogates", `{"\udc80":"\udc81"}`, "{\"\ufffd\":\"\\udc81\"}", true},
		{"invalid UTF-8", "{\"\xff\":\"\xfe\"}", "{\"\ufffd\":\"\xfe\"}", true},
	} {
		t.Run(c.name, func(t *testing.T) {
			o, err := ParseLenient([]byte(c.text))
			if err != nil || string(o.JSON()) != c.want {
				t.Errorf("ParseLenient: %q, %v; want %q", o.JSON(), err, c.want)
			}
			o, err = Parse([]byte(c.text))
			if (err != nil) != c.isLenientOnly || err == nil && string(o.JSON()) != c.want {
				t.Errorf("Parse: %q, %v", o.JSON(), err)
			}
		})
	}
}

func TestParseErrors(t *testing.T) {
	for _, text := range []string{``, `null`, `[{}]`, `<html>`} {
		if o, err := ParseLenient([]byte(text)); o != nil || !errors.Is(err, ErrNotObject) {
			t.Errorf("%q: %v, %v; want ErrNotObject", text, o, err)
		}
	}
	for _, text := range []string{`{"a":1`, `{"a":1,}`, `{"a":1,"b":NaN}`} {
		if o, err := Parse([]byte(text)); o != nil || err == nil {
			t.Errorf("Parse(%q): %v, %v; want only an error", text, o, err)
		}
		if o, err := ParseLenient([]byte(text)); string(o.JSON()) != `{"a":1}` || err == nil {
			t.Errorf("ParseLenient(%q): %s, %v; want the first member and an error", text, o.JSON(), err)
		}
	}
}

func TestCopiesLeaveTheOriginal(t *testing.T) {
	for _, size := range []int{2, maxUnindexed, 2 * maxUnindexed} {
		o := &Object[[]byte]{}
		for i := range size {
			o.Set(strconv.Itoa(i), []byte(`"old"`))
		}
		before := string(o.JSON())
		changed := o.With("1", []byte(`"new"`)).Without("0")
		if _, has := changed.Get("0"); has || changed.Text("1") != "new" || changed.Names()[0] != "1" {
			t.Errorf("%d members: the copy is %s", size, changed.JSON())
		}
		o.With("added", nil)
		if _, has := o.Get("added"); has || string(o.JSON()) != before || o.Without("added") != o {
			t.Errorf("%d members: the original is %s", size, o.JSON())
		}
	}
}

func TestNilIsEmpty(t *testing.T) {
	var o *Object[[]byte]
	if _, has := o.Get("a"); has || o.Text("a") != "" || o.Names() == nil || string(o.JSON()) != `{}` {
		t.Errorf("nil is %s, with the names %#v", o.JSON(), o.Names())
	}
	if got := string(o.With("a", nil).JSON()); got != `{"a":null}` {
		t.Errorf("got %s, want one null member", got)
	}
}

func TestUnquote(t *testing.T) {
	for value, want := range map[string]string{`""`: "", ` "a\n\u00e9" `: "a\né", `"a\udc80"`: "a\ufffd", "\"a\xff\"": "a\ufffd"} {
		if got, ok := Unquote([]byte(value)); !ok || got != want {
			t.Errorf("Unquote(%q) = %q, %v; want %q", value, got, ok, want)
		}
	}
	for _, value := range []string{"", " ", "null", "1", `["a"]`, `"a`, `"a" "b"`, `"\x"`} {
		if got, ok := Unquote([]byte(value)); ok || got != "" {
			t.Errorf("Unquote(%q) = %q, %v; want no string", value, got, ok)
		}
	}
}
