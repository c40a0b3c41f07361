// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"errors"
	"fmt"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// ErrNotSupported is in every refusal of a file that may be sound, but not of
// an architecture or variant that this build runs.
var ErrNotSupported = errors.New("not supported")

// ErrMalformed is in every refusal of a file of a known architecture that
// lacks something or contradicts itself.
var ErrMalformed = errors.New("malformed model")

// Refusal says why a file is not a model that can run. Is matches
// ErrNotSupported or ErrMalformed.
type Refusal struct {
	kind    error
	Reason  string // short and constant: "tensor-missing", "axes", "family"
	Message string
}

func (e *Refusal) Error() string {
	again := ""
	switch e.Reason {
	case "tensor-missing", "tensor-shape", "block-gap":
		again = "; download, convert or merge the file again"
	}
	return fmt.Sprintf("%v: %s%s", e.kind, e.Message, again)
}

// Unwrap is ErrNotSupported or ErrMalformed.
func (e *Refusal) Unwrap() error { return e.kind }

// Unsupported refuses a file with ErrNotSupported.
func Unsupported(reason, format string, args ...any) error {
	return &Refusal{ErrNotSupported, reason, fmt.Sprintf(format, args...)}
}

// Malformed refuses a file with ErrMalformed.
func Malformed(reason, format string, args ...any) error {
	return &Refusal{ErrMalformed, reason, fmt.Sprintf(format, args...)}
}

// Quote makes a name from a file safe and short enough to print.
func Quote(name string) string { return plaintext.Quote(name) }

const maxListed = 6

// list returns the first few names, quoted, and the number of the others.
func list(names []string) string { return plaintext.ListAndFunc(names, maxListed, plaintext.Quote) }
