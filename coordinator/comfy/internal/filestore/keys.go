// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"fmt"
	"hash/maphash"
	"iter"
	"net/url"
	"strings"
	"sync"
	"unicode/utf8"

	"golang.org/x/text/unicode/norm"

	"github.com/distorch/distorch/coordinator/comfy"
	"github.com/distorch/distorch/internal/base/plaintext"
)

const (
	// escapedFolder holds the files of one type whose paths are not usable as keys.
	escapedFolder = ".escaped/"
	// maxKeyPart and maxKeyDepth bound a plain key: the bytes of one element, and the elements below the type.
	maxKeyPart  = 240
	maxKeyDepth = 16
)

// keyTable maps the names of files to blob keys that are safe and distinct on Linux, macOS, Windows and S3,
// so that a backup or a folder can move between them.
//
// A file's plain key is its path, such as "output/portraits/a_00001_.png". The file gets its escaped key
// instead (see escapedKey) if some system cannot hold that path, or would confuse it with the path of
// another file or folder. A key always determines the name, so a listing rebuilds the table.
// A listed file keeps its plain key, even if a new file would not get it.
//
// The zero value is an empty table. It is safe for concurrent use.
type keyTable struct {
	mu sync.Mutex
	// paths has the files and folders of portable plain keys, by the hash of their folded path.
	// Hashes keep the table small. A collision only causes an unnecessary escape.
	paths map[uint64]pathUse
	// others has the keys of all other files.
	others map[file]string
	seed   maphash.Seed
}

// pathUse is the one spelling of a file or folder that plain keys use.
type pathUse struct {
	spelling uint64 // hash of the exact path; a folder's path ends in a slash
	files    int    // at or below the path
}

// key returns the key under which f is stored, or would be stored now.
func (t *keyTable) key(f file) string {
	t.lock()
	defer t.mu.Unlock()
	key, _ := t.choose(f)
	return key
}

// assign returns the key under which to write f, and reserves it until forget.
func (t *keyTable) assign(f file) string {
	t.lock()
	defer t.mu.Unlock()
	key, isPlain := t.choose(f)
	if isPlain {
		t.addPath(key)
	} else {
		t.others[f] = key
	}
	return key
}

// load records a key from a listing and returns its file. It reports false for a key that names no file.
func (t *keyTable) load(key string) (file, bool) {
	kind, rest, _ := strings.Cut(key, "/")
	unescaped, isEscaped := unescapeKey(rest)
	if isEscaped {
		rest = unescaped
	}
	f, err := comfy.NewFileRef(kind, "", rest)
	if err != nil || PathOf(f) != kind+"/"+rest {
		return file{}, false
	}
	t.lock()
	defer t.mu.Unlock()
	// A file can have both keys after two stores were merged. The plain one is used.
	switch _, isKnown := t.others[f]; {
	case isEscaped && (isKnown || t.hasPath(PathOf(f))):
	case !isEscaped && isPortable(key) && !t.conflicts(key):
		delete(t.others, f)
		t.addPath(key)
	default:
		t.others[f] = key
	}
	return f, true
}

// forget releases the key of a file for which no blob is left.
func (t *keyTable) forget(f file) {
	t.lock()
	defer t.mu.Unlock()
	delete(t.others, f)
	if !t.hasPath(PathOf(f)) {
		return
	}
	for folded := range t.prefixes(PathOf(f)) {
		use := t.paths[folded]
		if use.files--; use.files > 0 {
			t.paths[folded] = use
		} else {
			delete(t.paths, folded)
		}
	}
}

// lock takes t.mu and initialises the table on first use. The methods below require it.
func (t *keyTable) lock() {
	t.mu.Lock()
	if t.paths == nil {
		t.paths, t.others, t.seed = map[uint64]pathUse{}, map[file]string{}, maphash.MakeSeed()
	}
}

// choose returns the key of f, and whether that is a portable plain key.
func (t *keyTable) choose(f file) (key string, isPlain bool) {
	if key, ok := t.others[f]; ok {
		return key, false
	}
	if key := PathOf(f); isPortable(key) && !t.conflicts(key) {
		return key, true
	}
	return escapedKey(f), false
}

// prefixes yields the folded and the exact hash of each folder of a plain key, and then of the key.
func (t *keyTable) prefixes(key string) iter.Seq2[uint64, uint64] {
	return func(yield func(folded, spelling uint64) bool) {
		end := 0
		for part := range strings.SplitAfterSeq(key, "/") {
			end += len(part)
			if !yield(maphash.String(t.seed, fold(strings.TrimSuffix(key[:end], "/"))), maphash.String(t.seed, key[:end])) {
				return
			}
		}
	}
}

// conflicts reports whether another key spells a prefix of key differently, or uses a folder's path for a file.
func (t *keyTable) conflicts(key string) bool {
	for folded, spelling := range t.prefixes(key) {
		if use, ok := t.paths[folded]; ok && use.spelling != spelling {
			return true
		}
	}
	return false
}

func (t *keyTable) hasPath(key string) bool {
	use, ok := t.paths[maphash.String(t.seed, fold(key))]
	return ok && use.spelling == maphash.String(t.seed, key)
}

func (t *keyTable) addPath(key string) {
	if t.hasPath(key) {
		return
	}
	for folded, spelling := range t.prefixes(key) {
		t.paths[folded] = pathUse{spelling, t.paths[folded].files + 1}
	}
}

// fold maps paths to one string if Windows or macOS treats them as equal: they differ only in case
// or in Unicode normalisation.
func fold(path string) string { return strings.ToLower(strings.ToUpper(norm.NFD.String(path))) }

// isPortable reports whether every store can hold a plain key, apart from conflicts with other keys.
func isPortable(key string) bool {
	_, rest, _ := strings.Cut(key, "/")
	if strings.Count(rest, "/") >= maxKeyDepth || strings.HasPrefix(fold(rest)+"/", escapedFolder) || strings.ContainsFunc(rest, isInvalidInXML) {
		return false
	}
	for part := range strings.SplitSeq(rest, "/") {
		if len(part) > maxKeyPart || !isWindowsName(part) || strings.HasSuffix(part, PartialSuffix) || mayBeShortName(part) {
			return false
		}
	}
	return true
}

// isInvalidInXML reports whether the XML of an S3 listing cannot carry a character other than a control code.
func isInvalidInXML(r rune) bool { return r == utf8.RuneError || r == 0xfffe || r == 0xffff }

// mayBeShortName reports whether Windows may take a name such as "PORTRA~1.PNG" for the 8.3 alias of another file.
func mayBeShortName(part string) bool {
	stem, _, _ := strings.Cut(part, ".")
	return len(stem) <= 8 && strings.HasSuffix(strings.TrimRight(stem, "0123456789"), "~")
}

// escapedKey returns "TYPE/.escaped/HASH_PATH". PATH is the percent-encoded subfolder and name. HASH is
// their hash, which keeps the keys distinct on case-insensitive file systems. "_/_" divides a long PATH.
func escapedKey(f file) string {
	path := strings.TrimPrefix(f.Subfolder+"/"+f.Name, "/")
	var key strings.Builder
	key.WriteString(f.Type + "/" + escapedFolder)
	for rest := ShortHash(path) + "_" + escapePath(path); ; {
		part := plaintext.Truncate(rest, maxKeyPart-len("__"), "") // a prefix, because an escaped path is valid UTF-8
		key.WriteString(part)
		if rest = rest[len(part):]; rest == "" {
			return key.String()
		}
		key.WriteString("_/_")
	}
}

// unescapeKey returns the path in an escaped key without its type. It reports false for any other key.
func unescapeKey(key string) (string, bool) {
	rest, ok := strings.CutPrefix(key, escapedFolder)
	if !ok {
		return "", false
	}
	hash, escaped, _ := strings.Cut(strings.ReplaceAll(rest, "_/_", ""), "_")
	path, err := url.PathUnescape(escaped)
	return path, err == nil && hash == ShortHash(path)
}

// escapePath percent-encodes the slashes of a path, and the characters that a key must not contain or end in.
func escapePath(path string) string {
	var out strings.Builder
	for path != "" {
		r, size := utf8.DecodeRuneInString(path)
		isBadEnd := path == "." || path == " " || path == PartialSuffix
		if isBadEnd || r == '%' || r == '/' || isForbidden(r) || isInvalidInXML(r) {
			for _, b := range []byte(path[:size]) {
				fmt.Fprintf(&out, "%%%02X", b)
			}
		} else {
			out.WriteString(path[:size])
		}
		path = path[size:]
	}
	return out.String()
}
