// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package config

import "github.com/distorch/distorch/internal/base/bytesize"

// Bytes is an amount of memory, written as 6GB or 6G (decimal) or 6GiB or 6Gi
// (binary), with decimals if wanted, or as a plain number of bytes.
type Bytes uint64

// ParseBytes reads an amount.
func ParseBytes(s string) (Bytes, error) {
	n, err := bytesize.Parse(s)
	return Bytes(n), err
}

// UnmarshalText reads an amount.
func (b *Bytes) UnmarshalText(text []byte) error {
	parsed, err := ParseBytes(string(text))
	if err != nil {
		return err
	}
	*b = parsed
	return nil
}

// String writes the amount with the largest unit that keeps it exact.
func (b Bytes) String() string { return bytesize.Exact(uint64(b), true) }

// Set reads an amount given as a flag.
func (b *Bytes) Set(s string) error { return b.UnmarshalText([]byte(s)) }

// Type names the amount in a flag's help.
func (b *Bytes) Type() string { return "bytes" }
