// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"bytes"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json/jsontext"
	"fmt"
	"path"
	"slices"
	"strings"
	"sync"

	"github.com/distorch/distorch/coordinator/comfy/internal/needs"
)

// maxFileValue is the length in bytes above which an input's text is not taken for a file's name.
const maxFileValue = 1024

// demandKey is equal for prompts that the same workers can run and that name the same files.
func demandKey(p *Prompt, files []FileRef) string {
	var b bytes.Buffer
	for _, c := range p.Classes {
		fmt.Fprintf(&b, "class %q", c)
	}
	for _, c := range p.Choices {
		fmt.Fprintf(&b, "choice %q%q%q", c.Class, c.Input, c.Value)
	}
	if p.IsUnchecked { // its needs are not known
		fmt.Fprintf(&b, "unchecked %q", p.ID)
	}
	if len(p.Handled) > 0 { // it needs distorch's node pack
		b.WriteString("handled")
	}
	needs.WriteKey(&b, p.Graph)
	fmt.Fprintf(&b, "assigned %q files %q", p.Assigned, files)
	sum := sha256.Sum256(b.Bytes())
	return base64.RawURLEncoding.EncodeToString(sum[:16])
}

// namedFiles returns the files that a prompt has bound or may name. Every short text with an
// extension counts, because loaders of node packs take a file's name as plain text.
func namedFiles(p *Prompt) (files []FileRef) {
	add := func(name string) {
		if f, err := ParseFileName(name, "input"); err == nil && !slices.Contains(files, f) {
			files = append(files, f)
		}
	}
	files = boundFiles(p.Bindings)
	for _, c := range p.Choices {
		if c.File {
			add(c.Value)
		}
	}
	d := jsontext.NewDecoder(bytes.NewBuffer(p.Graph), lenientJSON())
	for {
		t, err := d.ReadToken()
		if err != nil {
			return files
		}
		const inputDepth = 3 // graph, node, inputs
		if t.Kind() != '"' || d.StackDepth() != inputDepth {
			continue
		}
		if _, position := d.StackIndex(inputDepth); position%2 == 0 && isFileName(t.String()) {
			add(t.String())
		}
	}
}

// isFileName reports whether a text ends in an extension, apart from an annotation such as " [output]".
func isFileName(value string) bool {
	name, _ := cutAnnotation(value, "")
	extension := path.Ext(name)
	return len(value) <= maxFileValue && len(extension) > 1 && !strings.ContainsAny(extension, " ,\n")
}

// demand is what all queued prompts with one demandKey share.
type demand struct {
	count     int       // of entries
	files     []FileRef // valid if hasFiles
	hasFiles  bool
	isSkipped bool // it no longer counts as unloaded
}

// demands has its own lock, because the backend asks for pinned files under locks of its own.
type demands struct {
	mu       sync.Mutex
	byKey    map[string]*demand
	pinned   map[FileRef]int // number of demands and delivered outputs that name the file
	unloaded int             // restored demands whose files are not known yet
	// isRestored is false until all entries of an earlier server are counted.
	isRestored bool
}

// retain counts an entry. The files of a restored entry are unknown.
func (d *demands) retain(e *entry, hasFiles bool) {
	d.mu.Lock()
	defer d.mu.Unlock()
	one := d.byKey[e.demand]
	if one == nil {
		one = &demand{}
		d.byKey[e.demand] = one
		d.unloaded++
	}
	one.count++
	if hasFiles {
		d.pin(one, e.files)
	}
	e.files = nil
}

// pin sets the files of a demand, once. d.mu is held.
func (d *demands) pin(one *demand, files []FileRef) {
	if one.hasFiles {
		return
	}
	one.files, one.hasFiles = files, true
	if !one.isSkipped {
		d.unloaded--
	}
	d.count(files, 1)
}

// count changes the number of pins on each file. d.mu is held.
func (d *demands) count(files []FileRef, delta int) {
	for _, f := range files {
		if d.pinned[f] += delta; d.pinned[f] == 0 {
			delete(d.pinned, f)
		}
	}
}

// replacePins moves one pin from each of the files in before to each of those in after.
func (d *demands) replacePins(before, after []FileRef) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.count(after, 1)
	d.count(before, -1)
}

// lacksFiles reports whether a demand is retained and its files are not known.
func (d *demands) lacksFiles(key string) bool {
	d.mu.Lock()
	defer d.mu.Unlock()
	return d.byKey[key] != nil && !d.byKey[key].hasFiles
}

// learnFiles pins the files of a restored demand, given one of its prompts.
func (d *demands) learnFiles(key string, p *Prompt) {
	if !d.lacksFiles(key) {
		return
	}
	files := namedFiles(p)
	d.mu.Lock()
	defer d.mu.Unlock()
	if one := d.byKey[key]; one != nil {
		d.pin(one, files)
	}
}

// skip stops waiting for the files of a restored demand whose bodies cannot be read. Otherwise every
// file would stay pinned, and a full disk would stop the other prompts.
func (d *demands) skip(key string) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if one := d.byKey[key]; one != nil && !one.hasFiles && !one.isSkipped {
		one.isSkipped = true
		d.unloaded--
	}
}

// release reverts retain.
func (d *demands) release(e *entry) {
	d.mu.Lock()
	defer d.mu.Unlock()
	one := d.byKey[e.demand]
	if one.count--; one.count > 0 {
		return
	}
	delete(d.byKey, e.demand)
	if !one.hasFiles && !one.isSkipped {
		d.unloaded--
	}
	d.count(one.files, -1)
}

// Pinned reports whether a queued or running prompt may name a file or has produced it. The file must
// then not be evicted. After a restart it is true for every file, until the files of all restored
// prompts are known or have proved unreadable.
func (s *Server) Pinned(f FileRef) bool {
	d := &s.demands
	d.mu.Lock()
	defer d.mu.Unlock()
	return !d.isRestored || d.unloaded > 0 || d.pinned[f] > 0
}
