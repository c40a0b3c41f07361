// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"bytes"
	"encoding/json"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonobject"
)

type (
	object = jsonobject.Object[json.RawMessage]
	member = jsonobject.Member[json.RawMessage]
)

func field(name string, value json.RawMessage) member { return member{Name: name, Value: value} }

func objectOf(members ...member) *object { return new(object).Merge(members...) }

// parseObject parses one level of an object. The values share memory with raw.
func parseObject(raw json.RawMessage) (*object, error) { return jsonobject.ParseLenient(raw) }

func asText(raw json.RawMessage) (string, bool) { return jsonobject.Unquote(raw) }

// asList returns the elements of a JSON array, or nil and false.
func asList(raw json.RawMessage) ([]json.RawMessage, bool) {
	if len(raw) == 0 || bytes.TrimSpace(raw)[0] != '[' {
		return nil, false
	}
	var l []json.RawMessage
	return l, json.Unmarshal(raw, &l) == nil
}

func asObject(raw json.RawMessage) (*object, bool) {
	o, err := parseObject(raw)
	return o, err == nil
}

// quote encodes a string as JSON.
func quote(s string) json.RawMessage {
	b, err := json.Marshal(s)
	if err != nil {
		return json.RawMessage(`""`)
	}
	return b
}
