// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package page embeds the dashboard's static files. The sources are in src, and go generate bundles them.
//
// It imports only the standard library, and coordinator/web serves it.
package page

import (
	"crypto/sha256"
	"embed"
	"encoding/hex"
	"fmt"
	"io/fs"
	"sync"
)

//go:generate go -C ../../tools run ./pagegen

//go:embed bundle
var embedded embed.FS

// Files holds index.html and the files that it refers to by relative paths.
var Files = must(fs.Sub(embedded, "bundle"))

// Digest identifies the content of Files. An open page reloads itself when the digest changes.
func Digest() string { return cachedDigest() }

var cachedDigest = sync.OnceValue(func() string { return must(hashFiles(Files)) })

// hashFiles returns the SHA-256 of the names and contents of all files, in hexadecimal.
func hashFiles(files fs.FS) (string, error) {
	hash := sha256.New()
	err := fs.WalkDir(files, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		content, err := fs.ReadFile(files, name)
		if err != nil {
			return err
		}
		_, err = fmt.Fprintf(hash, "%q %x\n", name, sha256.Sum256(content))
		return err
	})
	return hex.EncodeToString(hash.Sum(nil)), err
}

// must panics on an error. Reading embedded files cannot fail.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}
