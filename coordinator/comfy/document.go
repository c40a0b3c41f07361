// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
)

// Short names for package jsonvalue, which nearly every route uses.
type object = jsonvalue.Object

func compact(text []byte) (jsontext.Value, error)         { return jsonvalue.Compact(text) }
func readObject(v jsontext.Value) (*object, error)        { return jsonvalue.ReadObject(v) }
func fields(pairs ...any) *object                         { return jsonvalue.Fields(pairs...) }
func encode(v any) jsontext.Value                         { return jsonvalue.Encode(v) }
func array(values ...jsontext.Value) jsontext.Value       { return jsonvalue.Array(values...) }
func text(s string) jsontext.Value                        { return jsonvalue.Text(s) }
func elements(v jsontext.Value) ([]jsontext.Value, error) { return jsonvalue.Elements(v) }
func asText(v jsontext.Value) (string, bool)              { return jsonvalue.AsText(v) }
func kindName(v jsontext.Value) string                    { return jsonvalue.KindName(v) }
