// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package weights

import (
	"fmt"
	"regexp"
	"slices"
	"strings"
	"unicode"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/checkpoint"
)

// maxNameBytes limits a file name's stem, leaving space for its part number and extension.
const maxNameBytes = 200

// reservedNames matches the device names that Windows reserves, with any extension.
var reservedNames = regexp.MustCompile(`(?i)^(con|prn|aux|nul|conin\$|conout\$|com[0-9¹²³]|lpt[0-9¹²³]) *(\.|$)`)

// safeNames converts file names from another node into names that are valid on every system and
// stay inside their folder.
func safeNames(told []string) ([]string, error) {
	if len(told) == 0 || !checkpoint.IsCheckpointName(told[0]) || !slices.Equal(checkpoint.Parts(told[0]), told) {
		return nil, fmt.Errorf("its files %.200q are not a checkpoint", told)
	}
	stem := checkpoint.Stem(told[0])
	plain := strings.TrimLeft(strings.Map(func(r rune) rune {
		if strings.ContainsRune(`<>:"/\|?*`, r) || !unicode.IsPrint(r) {
			return '_'
		}
		return r
	}, stem), ". ")
	plain = plaintext.Truncate(plain, maxNameBytes, "")
	if plain == "" || reservedNames.MatchString(plain) {
		plain = "_" + plain
	}
	out := make([]string, len(told))
	for i, name := range told {
		out[i] = plain + name[len(stem):]
	}
	return out, nil
}
