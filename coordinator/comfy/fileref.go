// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"fmt"
	"path"
	"strings"
)

// maxPathBytes limits the length of a file's subfolder and name together.
const maxPathBytes = 1024

// NewFileRef returns the canonical FileRef of a file, so that all spellings of one path compare equal.
// It removes empty and "." elements, resolves "..", and moves folders from name to the subfolder.
// A backslash separates folders on every system, because clients and workers may run on Windows.
// The error matches ErrBadFile.
func NewFileRef(kind, subfolder, name string) (FileRef, error) {
	f := FileRef{Type: kind, Subfolder: subfolder, Name: name}
	if kind != "input" && kind != "output" && kind != "temp" {
		return f, &badFileError{f, "the type must be input, output or temp"}
	}
	subfolder, name = strings.ReplaceAll(subfolder, `\`, "/"), strings.ReplaceAll(name, `\`, "/")
	if base := name[strings.LastIndexByte(name, '/')+1:]; base == "" || base == "." || base == ".." {
		return f, &badFileError{f, "the name must not be empty or name a folder"}
	}
	clean := path.Join(subfolder, name)
	switch {
	case isAbsolute(name) || isAbsolute(clean) || strings.HasPrefix(clean, "../"):
		return f, &badFileError{f, "the path must be relative and stay inside the " + kind + " folder"}
	case strings.ContainsRune(clean, 0):
		return f, &badFileError{f, "the path must not contain a NUL character"}
	case len(clean) > maxPathBytes+len("/"):
		return f, limitError{&badFileError{f, fmt.Sprintf("the subfolder and the name must not exceed %d bytes", maxPathBytes)}}
	}
	folder, base := path.Split(clean)
	return FileRef{Type: kind, Subfolder: strings.TrimSuffix(folder, "/"), Name: base}, nil
}

// ParseFileName returns the canonical FileRef of a loader's input, such as "pasted/x.png [output]".
// Without an annotation, the file has the type defaultKind. The error matches ErrBadFile.
func ParseFileName(value, defaultKind string) (FileRef, error) {
	name, kind := cutAnnotation(value, defaultKind)
	return NewFileRef(kind, "", name)
}

// cutAnnotation removes a suffix such as " [output]" and returns its type, or kind without one.
// Further spaces before the suffix belong to the name.
func cutAnnotation(name, kind string) (string, string) {
	for _, k := range []string{"output", "input", "temp"} {
		if rest, ok := strings.CutSuffix(name, "["+k+"]"); ok {
			return strings.TrimSuffix(rest, " "), k
		}
	}
	return name, kind
}

// Check returns an error that matches ErrBadFile unless f is canonical (see NewFileRef) and stays inside
// the folder of its type.
func (f FileRef) Check() error {
	canonical, err := NewFileRef(f.Type, f.Subfolder, f.Name)
	if err == nil && canonical != f {
		return &badFileError{f, "the path must be normalised, with no folder in the name"}
	}
	return err
}

// isAbsolute reports whether a slash-separated path starts at the root or at a Windows drive.
func isAbsolute(p string) bool {
	isDrive := len(p) >= 3 && p[1:3] == ":/" && ('a' <= p[0] && p[0] <= 'z' || 'A' <= p[0] && p[0] <= 'Z')
	return isDrive || strings.HasPrefix(p, "/")
}

// badFileError is an ErrBadFile that names the file and the rule that it breaks.
type badFileError struct {
	file FileRef
	rule string
}

func (e *badFileError) Error() string {
	return fmt.Sprintf("invalid file (type %.20q, subfolder %.80q, filename %.80q): %s", e.file.Type, e.file.Subfolder, e.file.Name, e.rule)
}

func (e *badFileError) Unwrap() error { return ErrBadFile }
