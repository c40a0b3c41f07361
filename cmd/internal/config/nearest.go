// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import (
	"strings"

	"github.com/distorch/distorch/internal/base/edits"
)

// nearest is the candidate with the fewest edits from word, comparing the last
// part and the section as well so that either alone finds its way.
func nearest(word string, candidates []string) (best string, distance int) {
	distance = -1
	for _, c := range candidates {
		d := edits.Distance(word, c)
		if section, key, ok := strings.CutLast(c, "."); ok {
			d = min(d, 1+edits.Distance(word, key), 1+edits.Distance(word, section))
		}
		if distance < 0 || d < distance {
			best, distance = c, d
		}
	}
	return best, distance
}
