// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package recording

import (
	"bytes"
	"encoding/json"
	"errors"
	"reflect"
	"strings"
	"testing"
)

// Earlier releases derive the keys of recipes from json.Marshal, and compare them with those in a table.
func TestPieceIsEncodedLikeMarshal(t *testing.T) {
	g := must(Parse([]byte(strings.ReplaceAll(smallGraph, `"args":`, `"args" : `))))(t)
	for _, p := range must(tableOf(t, g).cutGraph(g, nil))(t).pieces {
		if got, want := must(p.encode())(t), must(json.Marshal(p))(t); !bytes.Equal(got, want) {
			t.Errorf("got %s, want %s", got, want)
		}
	}
}

func TestNewTableEqualsItsDecodedForm(t *testing.T) {
	built := tableOf(t, transformer{tokens: 32, lora: "mul.Scalar"}.graph(t))
	decoded := must(DecodeTable(built.Encode()))(t)
	if built.Digest() != decoded.Digest() || !reflect.DeepEqual(built.Model(), decoded.Model()) {
		t.Error("the coordinator would plan another model than the agents load")
	}
}

func TestFaultyTuplesAreRejected(t *testing.T) {
	const valid = `["float32",[2,4],[4,1],0]`
	for _, result := range []string{`[null,null]`, `[]`, `[` + valid + `]`, `[` + valid + `,null,null]`, `null`} {
		if _, err := Parse([]byte(strings.Replace(smallGraph, `[`+valid+`,null]`, result, 1))); !errors.Is(err, ErrInvalid) {
			t.Errorf("result %s: %v", result, err)
		}
	}
}
