// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package pyjson converts between Python's JSON and standard JSON. Python reads and writes the
// words NaN, Infinity and -Infinity as numbers, and other parsers refuse them.
//
// Escape replaces each word with a reserved number where a document enters the farm. Restore
// reverts that where a document goes to ComfyUI or to one of its clients. In between, and in
// storage, every document is standard JSON. The reserved numbers overflow a float64, so they
// stand for no finite value. Parsers that accept an overflow read the two infinities correctly.
//
// The farm's server, its pool and its commands import it. It must import only the standard library.
package pyjson

import "bytes"

// The reserved numbers. The digits of NaN are the ASCII codes of its name.
const (
	Infinity         = "1" + exponent
	NegativeInfinity = "-" + Infinity
	NaN              = "7.89778" + exponent

	exponent = "e+999"
)

// Escape returns text with Python's non-finite numbers replaced by the reserved numbers. It changes
// no string, no line number and no standard JSON, and it leaves invalid text invalid. If there is
// nothing to replace, it returns text itself without allocating.
func Escape(text []byte) []byte {
	if !bytes.Contains(text, []byte("NaN")) && !bytes.Contains(text, []byte("Infinity")) {
		return text
	}
	return replaceWords(text, func(word []byte) string {
		switch string(word) {
		case "NaN":
			return NaN
		case "Infinity":
			return Infinity
		case "-Infinity":
			return NegativeInfinity
		}
		return ""
	})
}

// Restore reverts Escape. If there is nothing to replace, it returns text itself without allocating.
func Restore(text []byte) []byte {
	if !bytes.Contains(text, []byte(exponent[1:])) { // the search is fastest for a rare first byte
		return text
	}
	return replaceWords(text, func(word []byte) string {
		switch string(word) {
		case NaN:
			return "NaN"
		case Infinity:
			return "Infinity"
		case NegativeInfinity:
			return "-Infinity"
		}
		return ""
	})
}

// replaceWords replaces each number or literal outside of strings for which replacement is not "".
func replaceWords(text []byte, replacement func(word []byte) string) []byte {
	var out []byte
	copied := 0
	for i := 0; i < len(text); {
		start := i
		for i < len(text) && !isDelimiter(text[i]) {
			i++
		}
		switch {
		case i > start:
			if word := replacement(text[start:i]); word != "" {
				out, copied = append(append(out, text[copied:start]...), word...), i
			}
		case text[i] == '"':
			i = stringEnd(text, i+1)
		default:
			i++
		}
	}
	if out == nil {
		return text
	}
	return append(out, text[copied:]...)
}

func isDelimiter(c byte) bool {
	switch c {
	case '"', ',', ':', '[', ']', '{', '}', ' ', '\t', '\r', '\n':
		return true
	}
	return false
}

// stringEnd returns the offset after the closing quote of the string whose content begins at i.
func stringEnd(text []byte, i int) int {
	for ; i < len(text); i++ {
		switch text[i] {
		case '"':
			return i + 1
		case '\\':
			i++
		}
	}
	return len(text)
}
