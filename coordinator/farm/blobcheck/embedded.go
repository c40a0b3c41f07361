// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobcheck

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"slices"
)

// digestMember starts a JSON object that contains its own digest. The digest covers
// the blob's key and all bytes after the digest.
const digestMember = `{"sha256":"`

// EmbedDigest returns a compact JSON object with its digest as the first member, for storage under key.
func EmbedDigest(key string, object []byte) []byte {
	rest := []byte(`"}`)
	if len(object) > len("{}") {
		rest = slices.Concat([]byte(`",`), object[1:])
	}
	return slices.Concat([]byte(digestMember+hashWithKey(key, rest)), rest)
}

// CheckEmbeddedDigest reports whether a blob starts like a result of EmbedDigest, and whether that digest is right.
func CheckEmbeddedDigest(key string, blob []byte) (hasDigest, isMatch bool) {
	const digits = 2 * sha256.Size
	rest, hasDigest := bytes.CutPrefix(blob, []byte(digestMember))
	return hasDigest, hasDigest && len(rest) >= digits && string(rest[:digits]) == hashWithKey(key, rest[digits:])
}

func hashWithKey(key string, content []byte) string {
	return fmt.Sprintf("%x", sha256.Sum256(slices.Concat([]byte(key), content)))
}
