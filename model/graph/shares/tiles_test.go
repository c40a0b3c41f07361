// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package shares

import (
	"slices"
	"testing"
)

func TestTilesSplit(t *testing.T) {
	tiles := Tiles{{0, 7}, {7, 263}, {263, 519}, {519, 775}, {775, 780}}
	for name, c := range map[string]struct{ got, want []Span }{
		"nearest edge":        {tiles.Split(3, 2), []Span{{0, 519}, {519, 780}}},
		"absent member":       {tiles.Split(1, 0, 2), []Span{{0, 263}, {263, 263}, {263, 780}}},
		"one tile at least":   {tiles.Split(1, 1e6, 1), []Span{{0, 7}, {7, 775}, {775, 780}}},
		"too few tiles":       {tiles[:1].Split(1, 9), []Span{{0, 7}, {7, 7}}},
		"short tiles join":    {tiles.Chunks(Span{0, 780}, 8), []Span{{0, 263}, {263, 519}, {519, 780}}},
		"limit of chunks":     {tiles.Chunks(Span{7, 780}, 1), []Span{{7, 780}}},
		"chunks of no tokens": {tiles.Chunks(Span{7, 7}, 8), nil},
	} {
		if !slices.Equal(c.got, c.want) {
			t.Errorf("%s: got %v, want %v", name, c.got, c.want)
		}
	}
}
