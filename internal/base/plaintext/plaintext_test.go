// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package plaintext

import (
	"errors"
	"strings"
	"testing"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/encoding/unicode/utf32"
)

func encoded(t testing.TB, e encoding.Encoding, text string) string {
	t.Helper()
	out, err := e.NewEncoder().String(text)
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func TestDecode(t *testing.T) {
	const text = "name: büro\nnic: 1gbps\n"
	for name, raw := range map[string]string{
		"as it is":                  text,
		"with a mark":               "\ufeff" + text,
		"Windows line ends":         strings.ReplaceAll(text, "\n", "\r\n"),
		"old Mac line ends":         strings.ReplaceAll(text, "\n", "\r"),
		"mixed line ends":           strings.Replace(text, "\n", "\r\n", 1),
		"UTF-16, little endian":     encoded(t, unicode.UTF16(unicode.LittleEndian, unicode.UseBOM), text),
		"UTF-16, big endian":        encoded(t, unicode.UTF16(unicode.BigEndian, unicode.UseBOM), text),
		"UTF-16, Windows line ends": encoded(t, unicode.UTF16(unicode.LittleEndian, unicode.UseBOM), strings.ReplaceAll(text, "\n", "\r\n")),
		"Ctrl-Z at the end":         text + "\x1a",
		"padded with zeros":         text + "\x00\x00\x00",
	} {
		if got, err := Decode([]byte(raw)); err != nil || got != text {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
	if got, err := Decode(nil); err != nil || got != "" {
		t.Errorf("nothing: %q, %v", got, err)
	}
}

func TestDecodeRefuses(t *testing.T) {
	for _, tc := range []struct {
		name, raw    string
		line, column int
		want         string
	}{
		{"Windows-1252", "a: 1\nname: b\xfcro\n", 2, 8, `legacy code page, not in UTF-8 (byte 0xFC); save it as UTF-8 ("CSV UTF-8" in Excel)`},
		{"Windows-1252 after a mark", "\ufeffa\nb\xfcro", 2, 2, "byte 0xFC"},
		{"UTF-16 without a mark", encoded(t, unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM), "a: 1"), 1, 2, "save it as UTF-8"},
		{"UTF-32, little endian", encoded(t, utf32.UTF32(utf32.LittleEndian, utf32.UseBOM), "a: 1"), 1, 1, "in UTF-32"},
		{"UTF-32, big endian", encoded(t, utf32.UTF32(utf32.BigEndian, utf32.UseBOM), "a: 1"), 1, 1, "in UTF-32"},
		{"a byte that it lacks", "\x81", 1, 1, "(byte 0x81)"},
		{"after a replacement character", "\ufffd\r\n\xe9", 2, 1, "byte 0xE9"},
		{"binary", "PK\x03\x04\n\x00\x00\x08\x00z", 2, 1, "zero byte: this is not a text file"},
	} {
		_, err := Decode([]byte(tc.raw))
		wrong, ok := errors.AsType[*Error](err)
		if !ok || wrong.Line != tc.line || wrong.Column != tc.column || !strings.Contains(wrong.Problem, tc.want) {
			t.Errorf("%s: %+v", tc.name, err)
		}
	}
}

func TestDecodeCode(t *testing.T) {
	for raw, want := range map[string]string{
		"# b\xfcro\r\na: 1 # \xfc\r\n": "# b\ufffdro\na: 1 # \ufffd\n",
		"a: b#\xfc":                    "line 1",
		"a: 1\nb: '#\xfc'":             "line 2",
		"# \xfc\nz\x00z":               "line 2",
		"a: ü":                         "a: ü",
	} {
		got, err := DecodeCode([]byte(raw))
		if err != nil {
			got, _, _ = strings.Cut(err.Error(), ":")
		}
		if got != want {
			t.Errorf("%q: %q, want %q", raw, got, want)
		}
	}
}

// FuzzDecode: what is taken is UTF-8 without carriage returns, and decodes to itself.
func FuzzDecode(f *testing.F) {
	for _, raw := range []string{"a\r\nb\rc", "\xff\xfea\x00", "\xfe\xff\x00a", "\xff\xfe\x00\x00a\x00\x00\x00", "b\xfcro", "\xef\xbb\xbf\xef\xbb\xbf", "\xff\xfe\x00\xd8"} {
		f.Add([]byte(raw))
	}
	f.Fuzz(func(t *testing.T, raw []byte) {
		text, err := Decode(raw)
		if err != nil {
			if _, ok := errors.AsType[*Error](err); !ok {
				t.Fatalf("%T: %v", err, err)
			}
			return
		}
		if !utf8.ValidString(text) || strings.ContainsAny(text, "\r\x00") {
			t.Fatalf("%q decodes to %q", raw, text)
		}
		if strings.HasPrefix(text, "\ufeff") {
			return // a second mark is a character
		}
		if again, err := Decode([]byte(text)); err != nil || again != text {
			t.Fatalf("%q decodes to %q, %v", text, again, err)
		}
	})
}
