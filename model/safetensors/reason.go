// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package safetensors

import (
	"fmt"
	"strconv"
	"strings"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/model/source"
)

// Reason is the rule of the format that a file breaks.
type Reason string

// The rules of the format, one reason each.
const (
	EmptyFile        Reason = "file is empty"
	TooShort         Reason = "file is too short for a header length"
	HeaderEmpty      Reason = "header length is zero"
	HeaderTooLong    Reason = "header length is over the format's limit of 100,000,000 bytes"
	HeaderTruncated  Reason = "file ends inside the header"
	HeaderNotUTF8    Reason = "header is not UTF-8"
	HeaderNotJSON    Reason = "header is not JSON"
	HeaderNotObject  Reason = "header is not a JSON object"
	HeaderTrailing   Reason = "header has text after its JSON object"
	DuplicateName    Reason = "header has a name twice"
	MetadataInvalid  Reason = "__metadata__ is not an object of strings"
	EntryNotObject   Reason = "entry is not an object"
	FieldMissing     Reason = "field is missing"
	FieldInvalid     Reason = "field has the wrong type"
	DTypeUnknown     Reason = "dtype is unknown"
	ShapeFraction    Reason = "dimension is not an integer"
	ShapeNegative    Reason = "dimension is negative"
	ShapeTooLong     Reason = "shape has more than 64 dimensions"
	SizeOverflow     Reason = "size overflows 64 bits"
	SizeMismatch     Reason = "offsets do not give the size of shape and dtype"
	OffsetsInvalid   Reason = "data_offsets are not two integers"
	OffsetsNegative  Reason = "offset is negative"
	OffsetsReversed  Reason = "offsets end before they begin"
	OffsetsOverlap   Reason = "data overlaps another tensor's"
	OffsetsGap       Reason = "bytes before the data belong to no tensor"
	OffsetsOutside   Reason = "data lies outside the file"
	DataTrailing     Reason = "bytes after the last tensor belong to no tensor"
	ChangedOnDisk    Reason = "file is shorter than when it was opened"
	maxHeader               = 100_000_000
	maxRank                 = 64
	headerLengthSize        = 8
	metadataKey             = "__metadata__"
)

// FormatError reports a file that breaks a rule of the format.
type FormatError struct {
	Reason Reason
	Tensor string // the faulty entry; empty if the fault concerns the whole file
	Detail string // numbers and names; may be empty
	// WrongFormat describes the file's real type, if its first bytes identify it.
	WrongFormat error
	newer       bool // the file may be valid in a later version of the format
}

// Is matches source.ErrUnsupported for a file that may be valid in a later version of the format.
func (e *FormatError) Is(target error) bool { return target == source.ErrUnsupported && e.newer }

// named reports whether a dtype's name has the form of the format's own, such as F8_E4M3 or I32.
func named(dtype string) bool {
	const longest = 16
	return len(dtype) > 1 && len(dtype) <= longest && strings.Trim(dtype, "ABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789_") == "" && dtype[0] >= 'A'
}

func (e *FormatError) Unwrap() error { return e.WrongFormat }

func (e *FormatError) Error() string {
	if e.WrongFormat != nil {
		return "not a valid safetensors file: " + e.WrongFormat.Error()
	}
	s := string(e.Reason)
	if e.Tensor != "" {
		s = "tensor " + strconv.Quote(shorten(e.Tensor)) + ": " + s
	}
	if e.Detail != "" {
		s += ": " + e.Detail
	}
	if e.newer {
		return "not a safetensors file that this build reads: " + s + ", which may be newer than this build; use a file of the same model in BF16, F16 or fp8, or a newer distorch"
	}
	switch e.Reason {
	case HeaderTruncated, OffsetsOutside:
		s += "; the copy or download may be incomplete: repeat it"
	case HeaderTooLong:
		s += "; the file does not begin like a safetensors file: download the model again"
	}
	return "not a valid safetensors file: " + s
}

// shorten keeps a hostile name from filling a log.
func shorten(s string) string { return plaintext.Truncate(s, 200, "...") }

func refuse(r Reason, name, format string, args ...any) error {
	return &FormatError{Reason: r, Tensor: name, Detail: fmt.Sprintf(format, args...)}
}
