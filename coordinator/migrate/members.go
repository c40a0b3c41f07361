// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package migrate

import (
	"bytes"
	"encoding/json/jsontext"
	"encoding/json/v2"
	"slices"
)

// lenient returns options that accept all JSON that a release has stored, and keep the bytes of its strings.
func lenient() json.Options {
	return json.JoinOptions(jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true), jsontext.PreserveRawStrings(true))
}

// withoutMember returns a JSON object without the members of one name, and whether it had one. The other members
// keep their order and their bytes. Text that is no JSON object is returned unchanged.
func withoutMember(object []byte, name string) (_ []byte, isFound bool) {
	if v := jsontext.Value(object); v.Kind() != '{' || !v.IsValid(lenient()) {
		return object, false
	}
	in := jsontext.NewDecoder(bytes.NewReader(object), lenient())
	_, _ = in.ReadToken() //nolint:errcheck // The object is valid.
	var kept [][]byte
	for in.PeekKind() == '"' {
		start := in.InputOffset()
		token, _ := in.ReadToken() //nolint:errcheck // The object is valid.
		isNamed := token.String() == name
		_ = in.SkipValue() //nolint:errcheck // The object is valid.
		if isFound = isFound || isNamed; !isNamed {
			kept = append(kept, bytes.TrimLeft(object[start:in.InputOffset()], ", \t\r\n"))
		}
	}
	return slices.Concat([]byte("{"), bytes.Join(kept, []byte(",")), []byte("}")), isFound
}

// withMember returns a JSON object whose last member has this name and value. It replaces other members of that name.
func withMember(object []byte, name, value string) []byte {
	rest, _ := withoutMember(object, name)
	if rest = rest[:len(rest)-1]; len(rest) > len("{") {
		rest = slices.Concat(rest, []byte(","))
	}
	return slices.Concat(rest, encode(name), []byte(":"), encode(value), []byte("}"))
}
