// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package content

import (
	"bytes"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"

	"github.com/zeebo/blake3"

	"github.com/distorch/distorch/agent/internal/smallfile"
	"github.com/distorch/distorch/internal/base/wholefile"
	"github.com/distorch/distorch/model/checkpoint"
)

// Dir is a folder of contents, a file for each checkpoint. The empty Dir holds
// none and keeps none.
type Dir string

// maxFile bounds what is read.
const maxFile = 4 << 20

// kept is the file of a checkpoint.
type kept struct {
	Version int              `json:"version"`
	Stamp   checkpoint.Stamp `json:"stamp"`
	ID      string           `json:"id"`
	Blocks  []keptBlock      `json:"blocks"`
}

type keptBlock struct {
	Name   string `json:"name"`
	Digest string `json:"digest"`
}

// keptSums is a file of its own beside it.
type keptSums struct {
	Version int      `json:"version"`
	ID      string   `json:"id"` // of the content
	Files   int      `json:"files"`
	Sizes   []uint64 `json:"sizes"`
	Digests []byte   `json:"digests"`
}

func (d Dir) path(checkpoint string) string {
	key := blake3.Sum256([]byte(checkpoint))
	return filepath.Join(string(d), hex.EncodeToString(key[:16])+".json")
}

func (d Dir) sumsPath(checkpoint string) string {
	return strings.TrimSuffix(d.path(checkpoint), ".json") + ".sums"
}

// loadSums are those kept of a content; nil where there are none to use.
func (d Dir) loadSums(checkpoint, id string) *Sums {
	b, err := wholefile.Read(d.sumsPath(checkpoint))
	var k keptSums
	if err != nil || json.Unmarshal(b, &k) != nil || k.Version != Version || k.ID != id {
		return nil
	}
	s, err := DecodeSums(k.Files, k.Sizes, k.Digests)
	if err != nil {
		return nil
	}
	return s
}

// Load is the content of a checkpoint as it was read when its files had this
// stamp; nil without an error where it was not. The error of a file that cannot
// be used names it.
func (d Dir) Load(stamp checkpoint.Stamp) (*Content, error) {
	if d == "" || len(stamp) == 0 {
		return nil, nil
	}
	path := d.path(stamp[0].Path)
	b, err := smallfile.Read(path, maxFile)
	if b == nil || err != nil {
		return nil, err
	}
	c, was, err := parse(b)
	if err != nil {
		return nil, fmt.Errorf("%s: %w", path, err)
	}
	for i := range min(len(was), len(stamp)) {
		was[i].Path = stamp[i].Path // the file is of that path; a name that is no UTF-8 does not pass through JSON
	}
	if c == nil || !was.Equal(stamp) {
		return nil, nil
	}
	c.Sums = d.loadSums(stamp[0].Path, c.ID)
	return c, nil
}

// parse reads what Save writes; the content of another version is nil.
func parse(b []byte) (*Content, checkpoint.Stamp, error) {
	var version struct{ Version int }
	if err := json.Unmarshal(b, &version); err != nil {
		return nil, nil, fmt.Errorf("it is damaged: %w", err)
	}
	if version.Version != Version {
		return nil, nil, nil
	}
	var k kept
	dec := json.NewDecoder(bytes.NewReader(b))
	dec.DisallowUnknownFields()
	if err := dec.Decode(&k); err != nil {
		return nil, nil, fmt.Errorf("it is damaged: %w", err)
	}
	c := &Content{ID: k.ID}
	for _, x := range k.Blocks {
		digest, err := hex.DecodeString(x.Digest)
		if err != nil || len(digest) != len(Digest{}) {
			return nil, nil, fmt.Errorf("it is damaged: block %.40q has no digest", x.Name)
		}
		c.Blocks = append(c.Blocks, Block{x.Name, Digest(digest)})
	}
	if c.id() != c.ID {
		return nil, nil, errors.New("it is damaged: its blocks do not give its id")
	}
	return c, k.Stamp, nil
}

// Save replaces what is kept of a checkpoint. No reader sees half a file.
func (d Dir) Save(stamp checkpoint.Stamp, c *Content) error {
	if d == "" {
		return nil
	}
	k := kept{Version: Version, Stamp: stamp, ID: c.ID}
	for _, b := range c.Blocks {
		k.Blocks = append(k.Blocks, keptBlock{b.Name, hex.EncodeToString(b.Digest[:])})
	}
	if err := os.MkdirAll(string(d), 0o700); err != nil {
		return err
	}
	if c.Sums != nil {
		s := keptSums{Version: Version, ID: c.ID, Files: len(c.Sums.Sizes)}
		s.Sizes, s.Digests = c.Sums.Encode()
		if err := write(d.sumsPath(stamp[0].Path), s); err != nil {
			return fmt.Errorf("cache the checksums of %s: %w", stamp[0].Path, err)
		}
	} else if err := os.Remove(d.sumsPath(stamp[0].Path)); err != nil && !errors.Is(err, fs.ErrNotExist) {
		// The same tensors may lie elsewhere in the file than they did.
		return fmt.Errorf("remove the old checksums of %s: %w", stamp[0].Path, err)
	}
	if err := write(d.path(stamp[0].Path), k); err != nil {
		return fmt.Errorf("cache the hashes of %s: %w", stamp[0].Path, err)
	}
	return nil
}

// write replaces a file.
func write(path string, v any) error {
	return wholefile.Write(path, wholefile.Private, func(w io.Writer) error { return json.NewEncoder(w).Encode(v) })
}
