// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"fmt"
	"path"
	"path/filepath"
	"strconv"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
)

// Kinds of files, as ComfyUI names its folders.
const (
	kindInput  = "input"
	kindOutput = "output"
	kindTemp   = "temp"
)

const maxDepth = 16

// file names one file of a ComfyUI: type, subfolder (with slashes) and filename.
type file = comfy.FileRef

func nameOf(f file) string { return path.Join(f.Type, f.Subfolder, f.Name) }

// valid refuses what would leave the folder, on any system.
func valid(f file) error {
	bad := func() error {
		return fmt.Errorf("%w: type %.20q, subfolder %.80q, filename %.80q", comfy.ErrBadFile, f.Type, f.Subfolder, f.Name)
	}
	if f.Type != kindInput && f.Type != kindOutput && f.Type != kindTemp {
		return bad()
	}
	var parts []string
	if f.Subfolder != "" {
		parts = strings.Split(f.Subfolder, "/")
	}
	parts = append(parts, f.Name)
	if len(parts) > maxDepth || len(f.Subfolder)+len(f.Name) > maxNameLen {
		return bad()
	}
	for _, p := range parts {
		if p == "" || p == "." || p == ".." || len(p) > 240 || strings.HasSuffix(p, partial) || strings.ContainsFunc(p, func(r rune) bool {
			return r < ' ' || r == 0x7f || strings.ContainsRune(`/\:*?"<>|`, r)
		}) || !filepath.IsLocal(p) {
			return bad()
		}
	}
	return nil
}

// partial ends the name of a file that is being written.
const partial = ".distorch-part"

// parseName is the inverse of nameOf. It reports whether the name is valid.
func parseName(name string) (file, bool) {
	kind, rest, _ := strings.Cut(name, "/")
	folder, base := path.Split(rest)
	f := file{Type: kind, Subfolder: strings.TrimSuffix(folder, "/"), Name: base}
	return f, valid(f) == nil
}

// withCopyNumber turns a.png into "a (n).png".
func withCopyNumber(name string, n int) string {
	stem, ext := splitExtension(name)
	return fmt.Sprintf("%s (%d)%s", stem, n, ext)
}

func splitExtension(name string) (stem, ext string) {
	if i := strings.LastIndexByte(name, '.'); i > 0 {
		return name[:i], name[i:]
	}
	return name, ""
}

// numbered splits golden/a_00012_.png into a_, 12 and _.png.
func numbered(name string) (before string, n int, after string, ok bool) {
	stem, ext := splitExtension(name)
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

func counter(f file, before string) string { return f.Type + "/" + f.Subfolder + "/" + before }
