// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package arch

import (
	"errors"
	"fmt"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// ErrNotSupported matches the error for a file that may be valid, but has an architecture or variant that this
// build does not run.
var ErrNotSupported = errors.New("not supported")

// ErrMalformed matches the error for an incomplete or inconsistent file of a known architecture.
var ErrMalformed = errors.New("malformed model")

// Refusal is the error for a file that cannot run as a model. It wraps ErrNotSupported or ErrMalformed.
type Refusal struct {
	kind    error
	Reason  string // a short constant, such as "tensor-missing" or "family"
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

// Unwrap returns ErrNotSupported or ErrMalformed.
func (e *Refusal) Unwrap() error { return e.kind }

// Unsupported returns a *Refusal that wraps ErrNotSupported.
func Unsupported(reason, format string, args ...any) error {
	return &Refusal{ErrNotSupported, reason, fmt.Sprintf(format, args...)}
}

// Malformed returns a *Refusal that wraps ErrMalformed.
func Malformed(reason, format string, args ...any) error {
	return &Refusal{ErrMalformed, reason, fmt.Sprintf(format, args...)}
}

// Quote makes a name from a file safe and short enough to print.
func Quote(name string) string { return plaintext.Quote(name) }

const maxListed = 6

// list returns the first few names, quoted, and the number of the others.
func list(names []string) string { return plaintext.ListAndFunc(names, maxListed, plaintext.Quote) }
