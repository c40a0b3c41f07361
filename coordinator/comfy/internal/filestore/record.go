// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filestore

import (
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"hash"
	"hash/crc32"
	"io"

	"github.com/distorch/distorch/coordinator/farm/blobcheck"
)

// BlockBytes is the unit in which a stored file is verified. It is part of the stored format.
const BlockBytes = 1 << 20

// ErrDamaged is wrapped by the error for a file or record whose size or checksum is wrong.
var ErrDamaged = errors.New("damaged")

// Record describes the content of one stored file. It is immutable once it is in the index.
//
// A record is a small blob of its own, so that the file's blob stays a plain image that other programs can read.
// A file without a record is served unverified.
type Record struct {
	Digest string `json:"sha256"` // in hexadecimal; empty: unknown
	Size   int64  `json:"size"`   // in bytes
	Owner  string `json:"owner,omitzero"`
	// AwaitsDownload marks a result that no client has downloaded.
	AwaitsDownload bool `json:"awaits_download,omitzero"`
	// AwaitedBy has the ShortHash of the id of each prompt for which such a result is kept. If it is empty, the prompts
	// are unknown, and only a download allows the eviction.
	AwaitedBy []string `json:"awaited_by,omitempty"`
	// Blocks has the CRC-32 of each block, so that a range can be verified without the rest of the file.
	Blocks []uint32 `json:"blocks,omitzero"`
	// Previous is set while an overwrite is in progress. The blob then has either content.
	Previous *Record `json:"previous,omitzero"`
}

// encode returns the record's blob: a CRC-32 in hexadecimal, a space and JSON.
func (r *Record) encode() []byte {
	text, _ := json.Marshal(r) //nolint:errcheck // all fields can be encoded
	return blobcheck.Seal(text)
}

func decodeRecord(blob []byte) (*Record, error) {
	text, isIntact := blobcheck.Unseal(blob)
	r := &Record{}
	if !isIntact || json.Unmarshal(text, r) != nil {
		return nil, ErrDamaged
	}
	return r, nil
}

// recorder computes the record of the bytes that are written to it.
type recorder struct {
	hash   hash.Hash
	size   int64
	blocks []uint32
}

func newRecorder() *recorder { return &recorder{hash: sha256.New()} }

func (r *recorder) Write(p []byte) (int, error) {
	r.hash.Write(p)
	for rest := p; len(rest) > 0; {
		used := int(r.size % BlockBytes)
		if used == 0 {
			r.blocks = append(r.blocks, 0)
		}
		n, last := min(len(rest), BlockBytes-used), &r.blocks[len(r.blocks)-1]
		*last = crc32.Update(*last, crc32.IEEETable, rest[:n])
		rest, r.size = rest[n:], r.size+int64(n)
	}
	return len(p), nil
}

func (r *recorder) record(owner string) *Record {
	return &Record{Digest: hex.EncodeToString(r.hash.Sum(nil)), Size: r.size, Owner: owner, Blocks: r.blocks}
}

// RecordOf reads content to its end and returns its record, without an owner.
func RecordOf(content io.Reader) (*Record, error) {
	r := newRecorder()
	if _, err := io.Copy(r, content); err != nil {
		return nil, err
	}
	return r.record(""), nil
}

// verifiedReader reads a blob one block at a time, and fails with ErrDamaged instead of returning a block
// whose checksum is wrong. When it is read from the start, it also withholds the last block unless the
// SHA-256 is right. A record without block checksums thus allows only sequential reads.
type verifiedReader struct {
	blob      io.ReadSeekCloser
	name      string
	record    *Record
	onDamaged func() // may be nil

	offset     int64  // of the next Read
	block      []byte // verified
	blockStart int64
	hash       hash.Hash
	hashed     int64 // bytes from the start
}

// verify wraps a blob, and closes it on an error. It checks the size at once, and a file of one block completely.
func verify(blob io.ReadSeekCloser, name string, record *Record) (*verifiedReader, error) {
	v := &verifiedReader{blob: blob, name: name, record: record, hash: sha256.New()}
	size, err := blob.Seek(0, io.SeekEnd)
	switch {
	case err != nil:
	case size != record.Size:
		err = fmt.Errorf("the stored file %s is %w: it has %d bytes instead of %d", name, ErrDamaged, size, record.Size)
	case size <= BlockBytes:
		err = v.loadBlock(0)
	}
	if err != nil {
		return nil, errors.Join(err, blob.Close())
	}
	return v, nil
}

func (v *verifiedReader) Read(p []byte) (int, error) {
	if v.offset >= v.record.Size {
		return 0, io.EOF
	}
	if start := v.offset - v.offset%BlockBytes; start != v.blockStart || len(v.block) == 0 {
		if err := v.loadBlock(start); err != nil {
			return 0, err
		}
	}
	n := copy(p, v.block[v.offset-v.blockStart:])
	v.offset += int64(n)
	return n, nil
}

func (v *verifiedReader) loadBlock(start int64) error {
	if v.block == nil {
		v.block = make([]byte, min(BlockBytes, v.record.Size))
	}
	block := v.block[:min(BlockBytes, v.record.Size-start)]
	v.block = block[:0]
	if _, err := v.blob.Seek(start, io.SeekStart); err != nil {
		return err
	}
	if _, err := io.ReadFull(v.blob, block); errors.Is(err, io.EOF) {
		return fmt.Errorf("read %s: %w", v.name, io.ErrUnexpectedEOF)
	} else if err != nil {
		return fmt.Errorf("read %s: %w", v.name, err)
	}
	if !v.isIntact(start, block) {
		if v.onDamaged != nil {
			v.onDamaged()
		}
		return fmt.Errorf("the stored file %s is %w: its checksum is wrong", v.name, ErrDamaged)
	}
	v.block, v.blockStart = block, start
	return nil
}

func (v *verifiedReader) isIntact(start int64, block []byte) bool {
	index := int(start / BlockBytes)
	hasChecksum := index < len(v.record.Blocks)
	if hasChecksum && crc32.ChecksumIEEE(block) != v.record.Blocks[index] {
		return false
	}
	if start == 0 {
		v.hash.Reset()
		v.hashed = 0
	}
	if start != v.hashed {
		return hasChecksum
	}
	v.hash.Write(block)
	v.hashed += int64(len(block))
	return v.hashed < v.record.Size || hex.EncodeToString(v.hash.Sum(nil)) == v.record.Digest
}

func (v *verifiedReader) Seek(offset int64, whence int) (int64, error) {
	switch whence {
	case io.SeekCurrent:
		offset += v.offset
	case io.SeekEnd:
		offset += v.record.Size
	}
	if offset < 0 {
		return 0, fmt.Errorf("seek before the start of %s", v.name)
	}
	v.offset = offset
	return offset, nil
}

func (v *verifiedReader) Close() error { return v.blob.Close() }
