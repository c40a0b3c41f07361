// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package records

import (
	"strings"

	"github.com/distorch/distorch/internal/plaintext"
	"github.com/distorch/distorch/placement"
)

// ListSome lists the first three names and counts the others.
func ListSome(names []string) string { return plaintext.ListAnd(names, 3) }

// MaxMessage is the maximum length, in bytes, of a node's report in a plan or status.
const MaxMessage = 500

// Truncate shortens a message to at most the given number of bytes and an ellipsis.
func Truncate(message string, most int) string {
	if len(message) > most {
		message = strings.ToValidUTF8(message[:most], "") + "…"
	}
	return message
}

// FormatBytes formats a size for people.
func FormatBytes(n uint64) string { return placement.Bytes(n & (1<<63 - 1)).String() }
