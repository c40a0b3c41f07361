// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pyjson

import (
	"bytes"
	"encoding/json"
	"testing"
)

func TestEscapeAndRestore(t *testing.T) {
	for python, standard := range map[string]string{
		`NaN`:                                 NaN,
		"[Infinity,\n-Infinity , NaN]":        "[1e+999,\n-1e+999 , 7.89778e+999]",
		`{"NaN":"Infinity","a":NaN}`:          `{"NaN":"Infinity","a":7.89778e+999}`,
		`["\" NaN ", "\\", NaN, " 1e+999 "]`:  `["\" NaN ", "\\", 7.89778e+999, " 1e+999 "]`,
		`[11e+999,1e+9990,1e999,1.5,"NaN\\"]`: `[11e+999,1e+9990,1e999,1.5,"NaN\\"]`,
	} {
		if got := Escape([]byte(python)); string(got) != standard || !json.Valid(got) {
			t.Errorf("Escape(%s) = %s, want %s", python, got, standard)
		}
		if got := Restore([]byte(standard)); string(got) != python {
			t.Errorf("Restore(%s) = %s, want %s", standard, got, python)
		}
	}
}

func TestWhatPythonRefusesStaysInvalid(t *testing.T) {
	for _, text := range []string{`-NaN`, `+Infinity`, `[1NaN]`, `NaN1`, `nan`, `{NaN:1}`, `[NaN NaN]`, `--Infinity`, `"NaN\`} {
		if got := Escape([]byte(text)); json.Valid(got) {
			t.Errorf("Escape(%s) = %s, which is valid", text, got)
		}
	}
}

func TestStandardJSONIsNotCopied(t *testing.T) {
	text := []byte(`{"text":"Infinity War, NaN, 1e+999","seed":18446744073709551615}`)
	if n := testing.AllocsPerRun(10, func() { Restore(Escape(text)) }); n != 0 {
		t.Errorf("%v allocations, want none", n)
	}
}

func FuzzEscape(f *testing.F) {
	f.Add([]byte(`{"a\"NaN":[NaN,-Infinity,1e+999]}`))
	f.Fuzz(func(t *testing.T, text []byte) {
		escaped := Escape(text)
		if json.Valid(text) && !bytes.Equal(escaped, text) {
			t.Errorf("standard JSON became %s", escaped)
		}
		if got := Restore(escaped); !bytes.Equal(got, Restore(text)) || !bytes.Equal(Escape(got), escaped) {
			t.Errorf("%s was restored to %s", escaped, got)
		}
	})
}
