// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package digestdir

import (
	"fmt"
	"math"
	"strings"

	"github.com/distorch/distorch/internal/base/diskspace"
)

// maxReserve is the free space that files leave on their disk, because etcd stops if it cannot write.
// A small disk keeps a tenth of its size.
const maxReserve = 2 << 30

// Budget bounds the files of a Dir by a size and by the free space of their disk.
type Budget struct {
	Limit   int64  // in bytes
	Setting string // the configuration key of Limit, for errors
	// ReadSpace returns the free and the total bytes of a disk. If it is nil, the system is asked.
	ReadSpace func(dir string) (free, total int64, err error)
}

// CheckSpace returns ErrFull if further bytes exceed the budget even after evicting all files that are
// neither pinned nor kept. kept has digests, and may be nil.
func (d *Dir) CheckSpace(b Budget, bytes int64, kept map[string]bool) error {
	_, err := d.chooseEvictions(b, bytes, kept)
	return err
}

// MakeSpace evicts the least recently used files until further bytes fit. If CheckSpace would fail, it
// evicts nothing and returns that error.
func (d *Dir) MakeSpace(b Budget, bytes int64, kept map[string]bool) error {
	names, err := d.chooseEvictions(b, bytes, kept)
	for _, name := range names {
		_ = d.cache.Remove(name, false) // Windows refuses while the file is open: the next call tries again
	}
	return err
}

func (d *Dir) chooseEvictions(b Budget, bytes int64, kept map[string]bool) ([]string, error) {
	if b.ReadSpace == nil {
		b.ReadSpace = diskspace.Read
	}
	dir := d.cache.Path("")
	inLimit, onDisk := b.Limit-d.cache.Bytes(), int64(math.MaxInt64)
	if free, total, err := b.ReadSpace(dir); err == nil && total > 0 {
		onDisk = free - d.unwritten.Load() - min(maxReserve, total/10)
	}
	needed := bytes - min(inLimit, onDisk)
	names, freed := d.cache.Evictable(needed, func(name string) bool { return kept[strings.TrimSuffix(name, suffix)] })
	switch missingMiB := (needed-freed-1)>>20 + 1; {
	case freed >= needed:
		return names, nil
	case onDisk < inLimit:
		return nil, fmt.Errorf("%w; free %d MiB on the disk that holds %s, or unload another uploaded model", ErrFull, missingMiB, dir)
	default:
		return nil, fmt.Errorf("%w; raise %s (now %d MiB) by at least %d MiB, or unload another uploaded model", ErrFull, b.Setting, b.Limit>>20, missingMiB)
	}
}
