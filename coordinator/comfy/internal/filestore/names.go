// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"path"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/base/plaintext"
)

// Kinds of files, as ComfyUI names its folders.
const (
	Input  = "input"
	Output = "output"
	Temp   = "temp"
)

// PartialSuffix ends the name of a file that is being written.
const PartialSuffix = ".distorch-part"

const (
	// maxResultPath limits a result's escaped path in bytes, so that its key fits S3's 1,024 bytes below a prefix.
	maxResultPath = 780
	// maxLinuxPart is the longest name of a file or folder on Linux, in bytes, less space for a copy number.
	maxLinuxPart = 245
	// maxWindowsPart limits a name and a subfolder in bytes. Windows allows 260 characters for an absolute path.
	maxWindowsPart = 90
	// maxExtension is the length in bytes up to which the end of a name counts as an extension worth keeping.
	maxExtension = 16
)

// windowsForbidden are the printable characters that Windows does not allow in a name.
const windowsForbidden = `\:*?"<>|`

// file names one file of a ComfyUI. It is canonical (see comfy.NewFileRef), unless a worker reported it.
type file = comfy.FileRef

// PathOf returns the path of a file below ComfyUI's base folder.
func PathOf(f file) string { return path.Join(f.Type, f.Subfolder, f.Name) }

// ResultName returns the canonical name under which to store a file that a worker reported.
// It shortens a path that is too long for a blob key, and keeps the counter and the extension.
func ResultName(theirs file) (file, error) {
	subfolder, name := strings.ToValidUTF8(theirs.Subfolder, "_"), strings.ToValidUTF8(theirs.Name, "_")
	if len(escapePath(subfolder+"/"+name)) > maxResultPath {
		const maxPart = maxResultPath / 7 // escaping at most triples each of the two parts
		subfolder, name = shorten(subfolder, maxPart), shorten(name, maxPart)
	}
	return comfy.NewFileRef(theirs.Type, subfolder, name)
}

// StorableName returns a name for f that Windows, or else Linux, can store. Distinct names stay distinct.
func StorableName(f file, isWindows bool) file {
	convert := func(part string) string { return shorten(part, maxLinuxPart) }
	if isWindows {
		convert = func(part string) string { return shorten(windowsName(part), maxWindowsPart) }
	}
	f.Name = convert(f.Name)
	if f.Subfolder == "" {
		return f
	}
	parts := strings.Split(f.Subfolder, "/")
	for i, part := range parts {
		parts[i] = convert(part)
	}
	if f.Subfolder = strings.Join(parts, "/"); isWindows && len(f.Subfolder) > maxWindowsPart {
		f.Subfolder = ShortHash(f.Subfolder)
	}
	return f
}

// isWindowsName reports whether Windows stores a file or folder under exactly this name.
func isWindowsName(part string) bool {
	stem, _, _ := strings.Cut(part, ".")
	return !strings.ContainsFunc(part, isForbidden) && strings.TrimRight(part, ". ") == part && !isDeviceName(strings.TrimRight(stem, " "))
}

func isForbidden(r rune) bool {
	return r < ' ' || r == 0x7f || strings.ContainsRune(windowsForbidden, r)
}

// isDeviceName reports whether Windows reserves a name, with any extension, for a device.
func isDeviceName(stem string) bool {
	if len(stem) < 3 || len(stem) > len("CONOUT$") {
		return false
	}
	switch stem = strings.ToUpper(stem); stem {
	case "CON", "PRN", "AUX", "NUL", "CONIN$", "CONOUT$":
		return true
	}
	number, isPort := strings.CutPrefix(stem, "COM")
	if !isPort {
		number, isPort = strings.CutPrefix(stem, "LPT")
	}
	return isPort && utf8.RuneCountInString(number) == 1 && strings.Contains("0123456789¹²³", number)
}

// windowsName returns a name that Windows accepts. A changed name gets a hash, so that two names stay distinct.
func windowsName(part string) string {
	if isWindowsName(part) {
		return part
	}
	stem, ext := SplitExtension(strings.TrimRight(strings.Map(func(r rune) rune {
		if isForbidden(r) {
			return '_'
		}
		return r
	}, part), ". "))
	return strings.ReplaceAll(stem, ".", "_") + "-" + ShortHash(part) + ext
}

// shorten replaces the middle of a name by a hash if the name exceeds limit bytes. It keeps ComfyUI's
// counter and the extension.
func shorten(name string, limit int) string {
	if len(name) <= limit {
		return name
	}
	stem, tail := SplitExtension(name)
	if before, _, _, ok := splitNumber(name); ok {
		stem, tail = before, name[len(before)-1:]
	}
	if len(tail) > maxExtension+len("_000000000_") {
		stem, tail = name, ""
	}
	tail = "-" + ShortHash(stem) + tail
	return plaintext.Truncate(stem, limit-len(tail), "") + tail
}

// shortHashLen is the length of the result of ShortHash.
const shortHashLen = 16

// ShortHash returns the first 16 hexadecimal digits of the SHA-256 of s.
func ShortHash(s string) string {
	sum := sha256.Sum256([]byte(s))
	return hex.EncodeToString(sum[:shortHashLen/2])
}

// withCopyNumber turns a.png into "a (n).png".
func withCopyNumber(name string, n int) string {
	stem, ext := SplitExtension(name)
	return fmt.Sprintf("%s (%d)%s", stem, n, ext)
}

// SplitExtension splits a name before its last dot. A leading dot begins no extension.
func SplitExtension(name string) (stem, ext string) {
	if i := strings.LastIndexByte(name, '.'); i > 0 {
		return name[:i], name[i:]
	}
	return name, ""
}

// splitNumber splits golden/a_00012_.png into a_, 12 and _.png.
func splitNumber(name string) (before string, n int, after string, ok bool) {
	stem, ext := SplitExtension(name)
	tail := ""
	if strings.HasSuffix(stem, "_") {
		stem, tail = stem[:len(stem)-1], "_"
	}
	i := len(stem)
	for i > 0 && stem[i-1] >= '0' && stem[i-1] <= '9' {
		i--
	}
	digits := len(stem) - i
	isCounter := digits == 5 || digits > 5 && digits < 10 && tail != "" // ComfyUI counts on after 99999
	if !isCounter || i == 0 || stem[i-1] != '_' {
		return "", 0, "", false
	}
	n, err := strconv.Atoi(stem[i:])
	return stem[:i], n, tail + ext, err == nil
}

// seriesKey returns the key of a file's series in Store.series. before is the name up to the number.
func seriesKey(f file, before string) string { return f.Type + "/" + f.Subfolder + "/" + before }
