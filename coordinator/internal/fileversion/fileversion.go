// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package fileversion detects that a model's file was replaced under its name.
//
// A model's id only samples the file, and hashing a whole file takes long. So a version
// combines three facts: the id, each node's file metadata, and the hash where it is known.
//
// The coordinator and its endpoint import it. It is pure, and must not import the store or proto.
package fileversion

import (
	"fmt"
	"slices"
	"strings"
)

// File is the state of a model's file on one node.
type File struct {
	Model string // id
	Node  string // id
	Stamp string // changes with the file's size, times and inode; empty: not known
	Hash  string // of all of its bytes; empty: not known
}

// Version is the state of the files of one model or of a pair. The zero value means that
// nothing is known, and differs from no other version.
type Version struct {
	Models []string // ids
	Files  []File
}

// Differs reports whether now has other weights than v. A file that was written to counts as
// different unless its hash shows otherwise. Nodes that join or leave make no difference.
func (v Version) Differs(now Version) bool {
	if len(v.Models) == 0 || len(now.Models) == 0 {
		return false
	}
	return !slices.Equal(v.Models, now.Models) || slices.ContainsFunc(v.Files, now.replaces)
}

// replaces reports whether v has another file in the place of old.
func (v Version) replaces(old File) bool {
	hashed, found := false, false
	for _, f := range v.Files {
		if f.Model != old.Model {
			continue
		}
		if f.Node == old.Node && f.Stamp != "" && old.Stamp != "" {
			return f.Stamp != old.Stamp && (f.Hash == "" || f.Hash != old.Hash)
		}
		hashed, found = hashed || f.Hash != "", found || f.Hash == old.Hash
	}
	return old.Hash != "" && hashed && !found
}

// digits is the length to which New shortens ids and hashes.
const digits = 16

// New returns a version with shortened ids and hashes, so that its text stays small.
func New(models []string, files []File) Version {
	short := func(s string) string { return s[:min(len(s), digits)] }
	var v Version
	for _, id := range models {
		v.Models = append(v.Models, short(id))
	}
	for _, f := range files {
		v.Files = append(v.Files, File{short(f.Model), short(f.Node), short(f.Stamp), short(f.Hash)})
	}
	slices.SortFunc(v.Files, func(a, b File) int { return strings.Compare(a.String(), b.String()) })
	return v
}

func (f File) String() string { return strings.Join([]string{f.Model, f.Node, f.Stamp, f.Hash}, ":") }

// String returns the text that clients keep and send back. Parse reads it.
func (v Version) String() string {
	parts := []string{strings.Join(v.Models, "+")}
	for _, f := range v.Files {
		parts = append(parts, f.String())
	}
	return strings.Join(parts, ",")
}

// Parse reads the result of String. An empty text is the zero Version.
func Parse(text string) (Version, error) {
	if text == "" {
		return Version{}, nil
	}
	parts := strings.Split(text, ",")
	v := Version{Models: strings.Split(parts[0], "+")}
	for _, part := range parts[1:] {
		f := strings.Split(part, ":")
		if len(f) != 4 {
			return Version{}, fmt.Errorf("version %.80q is malformed; send the version of an earlier answer unchanged, or none", text)
		}
		v.Files = append(v.Files, File{f[0], f[1], f[2], f[3]})
	}
	return v, nil
}
