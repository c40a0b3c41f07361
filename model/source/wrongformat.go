// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package source

import (
	"bytes"
	"errors"
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/distorch/distorch/internal/base/plaintext"
)

// ErrUnsupported matches the error for a valid file in a format that this build does not read.
var ErrUnsupported = errors.New("a form that this build does not read")

// WrongFormatError reports a file that has a model's name but other content, and how to fix that.
type WrongFormatError struct {
	What  string // "a Git LFS pointer, not the file that it stands for"
	Fix   string // "run `git lfs pull` in its folder"
	sound bool
}

func (e *WrongFormatError) Error() string { return "this is " + e.What + ": " + e.Fix }

// Is matches ErrUnsupported for a valid file in another format.
func (e *WrongFormatError) Is(target error) bool { return target == ErrUnsupported && e.sound }

// beginning is the number of bytes from which a file's type is detected.
const beginning = 512

// DetectWrongFormat returns a *WrongFormatError if the first bytes of src identify content that is often found under a model's
// name, such as a Git LFS pointer. Otherwise it returns nil. Readers call it for files that are not in their
// format.
func DetectWrongFormat(src Source) error {
	begin := make([]byte, min(src.Size(), beginning))
	if n, _ := src.ReadAt(begin, 0); n < len(begin) || n == 0 {
		return nil // the caller's own error describes the fault
	}
	for _, k := range kinds() {
		for _, magic := range k.begins {
			if bytes.HasPrefix(begin, []byte(magic)) && bytes.Contains(begin, []byte(k.has)) {
				return &WrongFormatError{k.what, k.fix, k.sound}
			}
		}
	}
	if len(bytes.Trim(begin, "\x00")) == 0 && len(begin) == beginning {
		return &WrongFormatError{"a file that begins with zeros, like an unfinished download", "let it finish, or download it again", false}
	}
	return mistakenText(begin)
}

type kind struct {
	begins []string
	has    string
	what   string
	fix    string
	sound  bool
}

func kinds() []kind {
	const (
		convert = "distorch does not load it, because loading it can run code; " +
			"run `distorch models convert FILE` on the machine that has it, and use the safetensors file"
		download = "download the model itself"
	)
	return []kind{
		{[]string{"version https://git-lfs."}, "", "a Git LFS pointer, not the file that it stands for", "run `git lfs pull` in its folder, or " + download, false},
		{[]string{"PK\x03\x04"}, "data.pkl", "a PyTorch file (.pt, .pth, .ckpt, .bin)", convert, true},
		{[]string{"PK\x03\x04", "PK\x05\x06", "7z\xbc\xaf\x27\x1c", "Rar!", "\x1f\x8b", "\xfd7zXZ\x00", "\x28\xb5\x2f\xfd", "BZh"}, "", "a compressed archive", "unpack it and use the model inside", false},
		{[]string{"\x80\x02", "\x80\x03", "\x80\x04", "\x80\x05"}, "", "a Python pickle, as older PyTorch files are (.pt, .pth, .ckpt, .bin)", convert, true},
		{[]string{"lmgg", "tjgg", "fmgg"}, "", "a file in the older GGML format", "use the GGUF file of the same model", true},
		{[]string{"GGUF"}, "", "a GGUF file, where a safetensors file is wanted", "give it the extension .gguf if it is a model", true},
		{[]string{"\x89PNG", "\xff\xd8\xff", "GIF8", "RIFF"}, "", "an image, audio or video file", download, false},
		{[]string{"\x89HDF", "\x93NUMPY"}, "", "a file of HDF5 or NumPy", "use the safetensors file of the same model", true},
	}
}

// mistakenText returns an error for a web page or other text, and nil for binary data.
func mistakenText(begin []byte) error {
	text := strings.TrimPrefix(string(begin), "\ufeff")
	for len(text) > 0 && !utf8.ValidString(text) { // the last character may be truncated
		if len(begin) < beginning || len(begin)-len(text) >= utf8.UTFMax {
			return nil
		}
		text = text[:len(text)-1]
	}
	if strings.ContainsFunc(text, func(r rune) bool { return unicode.IsControl(r) && !unicode.IsSpace(r) }) {
		return nil
	}
	text = strings.Join(strings.Fields(text), " ")
	const refused = "the download was probably refused or needed a login; accept the model's licence, sign in and download it again"
	if low := strings.ToLower(text); strings.HasPrefix(low, "<!doctype") || strings.HasPrefix(low, "<html") || strings.HasPrefix(low, "<?xml") || strings.HasPrefix(low, "<head") {
		return &WrongFormatError{"a web page", refused, false}
	}
	const shown = 60
	text = plaintext.Truncate(text, shown, "…")
	return &WrongFormatError{fmt.Sprintf("text that begins with %q", text), refused, false}
}
