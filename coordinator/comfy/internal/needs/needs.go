// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package needs finds the parts of a prompt that a worker ignores without an error if it lacks them:
// inputs that its node classes do not declare, and embeddings that a text names.
//
// The queue and the pool import it. It does no I/O.
package needs

import (
	"bytes"
	"encoding/json/jsontext"
	"strings"
	"unicode"
)

const embeddingPrefix = "embedding:"

// Escaped parentheses are part of a name, whereas others delimit a weight.
var (
	hideEscapes = strings.NewReplacer(`\(`, "\x00", `\)`, "\x01")
	unescape    = strings.NewReplacer("\x00", "(", "\x01", ")", `\`, "/")
)

// Embeddings returns the names of the embeddings in a text, with slashes between folders. A name ends
// where ComfyUI's tokenizer ends it: at white space, a bracket or the colon of a weight.
func Embeddings(text string) (names []string) {
	for {
		_, rest, found := strings.Cut(text, embeddingPrefix)
		if !found {
			return names
		}
		text = strings.TrimLeftFunc(rest, unicode.IsSpace)
		name := hideEscapes.Replace(firstWord(text))
		if end := strings.IndexAny(name, "()<[:"); end >= 0 {
			name = name[:end]
		}
		if name = strings.Trim(name, ","); name != "" {
			names = append(names, unescape.Replace(name))
		}
	}
}

// firstWord returns the text up to its first white space, but no more than a file's name can hold.
func firstWord(text string) string {
	const maxNameBytes = 1024
	text = text[:min(len(text), maxNameBytes)]
	if end := strings.IndexFunc(text, unicode.IsSpace); end >= 0 {
		return text[:end]
	}
	return text
}

// WriteKey writes bytes that differ for two graphs if their nodes set other inputs or name other
// embeddings. Values such as seeds do not change them.
func WriteKey(b *bytes.Buffer, graph []byte) {
	const nodeDepth, inputDepth = 2, 3
	d := jsontext.NewDecoder(bytes.NewBuffer(graph), jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
	for {
		depth := d.StackDepth()
		if d.PeekKind() != '"' || depth != nodeDepth && depth != inputDepth {
			if _, err := d.ReadToken(); err != nil {
				return
			}
			continue
		}
		quoted, err := d.ReadValue()
		if err != nil {
			return
		}
		kind, position := d.StackIndex(depth)
		switch {
		case depth == nodeDepth, kind == '{' && position%2 == 1: // a class, or an input's name
			b.Write(quoted)
		case bytes.Contains(quoted, []byte("embedding")):
			text, _ := jsontext.AppendUnquote(nil, quoted) //nolint:errcheck // invalid UTF-8 is replaced
			for _, name := range Embeddings(string(text)) {
				b.WriteString(embeddingPrefix + name + "\n")
			}
		}
	}
}
