// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package blobcheck

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"hash/crc32"
	"io"
	"os"
	"strconv"

	"github.com/distorch/distorch/coordinator/farm/blobstore"
)

// ChecksumPrefix starts the keys of the checksums of a folder store's user data.
const ChecksumPrefix = blobstore.FilesPrefix + "checksums/"

// Checksums holds the SHA-256 of plain files that other programs may edit, such as saved workflows.
//
// A checksum holds only for the modification time that was recorded with it. An editor
// changes that time, and a failing disk does not.
type Checksums struct {
	// Blobs has one small blob for each file. Its key is Prefix and the hash of the file's name.
	Blobs  blobstore.Store
	Prefix string
}

func (c Checksums) key(name string) string {
	return fmt.Sprintf("%s%x", c.Prefix, sha256.Sum256([]byte(name)))
}

// Record stores the SHA-256 of the file that has this name and modification time, in Unix nanoseconds.
func (c Checksums) Record(ctx context.Context, name string, modified int64, digest []byte) error {
	return blobstore.PutBytes(ctx, c.Blobs, c.key(name), Seal(fmt.Appendf(nil, "%d %x", modified, digest)))
}

// Forget deletes a file's checksum, if there is one.
func (c Checksums) Forget(ctx context.Context, name string) error {
	return c.Blobs.Delete(ctx, c.key(name))
}

// Copy copies a checksum from one file name to another, so that damage is still detected after a rename.
// If the source has no readable checksum, it deletes the checksum of the target.
func (c Checksums) Copy(ctx context.Context, from, to string) error {
	blob, err := blobstore.GetBytes(ctx, c.Blobs, c.key(from))
	if err != nil {
		return c.Forget(ctx, to)
	}
	return blobstore.PutBytes(ctx, c.Blobs, c.key(to), blob)
}

// Verify reads a file and rewinds it. It returns blobstore.ErrDamaged if the content differs from its checksum.
// isVerified is false for a file without a valid checksum for its modification time.
func (c Checksums) Verify(ctx context.Context, name string, file *os.File) (isVerified bool, err error) {
	info, err := file.Stat()
	if err != nil {
		return false, err
	}
	digest, err := hashContent(file)
	if err == nil {
		_, err = file.Seek(0, io.SeekStart)
	}
	if err != nil {
		return false, err
	}
	blob, _ := blobstore.GetBytes(ctx, c.Blobs, c.key(name)) //nolint:errcheck // a lost checksum must not cost the file
	text, isSealed := Unseal(blob)
	want, isCurrent := bytes.CutPrefix(text, []byte(strconv.FormatInt(info.ModTime().UnixNano(), 10)+" "))
	if !isSealed || !isCurrent {
		return false, ctx.Err()
	}
	if string(want) != digest {
		return false, blobstore.ErrDamaged
	}
	return true, nil
}

// Seal prefixes text with its CRC-32 in hexadecimal and a space.
func Seal(text []byte) []byte { return fmt.Appendf(nil, "%08x %s", crc32.ChecksumIEEE(text), text) }

// Unseal reverts Seal, and reports whether the blob is intact.
func Unseal(blob []byte) (text []byte, isIntact bool) {
	_, text, _ = bytes.Cut(blob, []byte(" "))
	return text, bytes.Equal(Seal(text), blob)
}

// hashContent returns the SHA-256 of the rest of r, in hexadecimal.
func hashContent(r io.Reader) (string, error) {
	hash := sha256.New()
	_, err := io.Copy(hash, r)
	return fmt.Sprintf("%x", hash.Sum(nil)), err
}
