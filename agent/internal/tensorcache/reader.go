// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package tensorcache

import (
	"cmp"
	"slices"
	"sort"
	"sync"

	"github.com/distorch/distorch/agent/internal/modelfiles"
	"github.com/distorch/distorch/model/checkpoint"
)

// reader is a file that reads through the cache. Reopen returns the plain file.
type reader struct {
	checkpoint.File
	cache   *Cache
	cached  *cachedFile
	mayAdd  bool
	local   checkpoint.Stamp           // if it is not empty, Backfill adds the tensors
	tensors func() []checkpoint.Tensor // those that are not empty, by part and offset
}

// Wrap returns a file that reads cached tensors from RAM. With mayAdd it also caches the tensors that it
// reads. If the file changes meanwhile, the caller must Drop it. A nil cache or an unknown version
// returns f.
func (c *Cache) Wrap(f checkpoint.File, id string, version modelfiles.Version, mayAdd bool) checkpoint.File {
	return c.WrapLocal(f, nil, id, version, mayAdd)
}

// WrapLocal is like Wrap, but leaves it to Backfill to cache the tensors. stamp is that of f before it was opened. If
// it is empty, because f comes from other nodes, the tensors are cached at once.
func (c *Cache) WrapLocal(
	f checkpoint.File, stamp checkpoint.Stamp, id string, version modelfiles.Version, mayAdd bool,
) checkpoint.File {
	if c == nil || version.Mark == "" || !mayAdd && c.Bytes() == 0 {
		return f
	}
	return &reader{File: f, cache: c, cached: c.use(id, version), mayAdd: mayAdd, local: stamp, tensors: sync.OnceValue(func() []checkpoint.Tensor {
		all := slices.DeleteFunc(slices.Clone(f.Tensors()), func(t checkpoint.Tensor) bool { return t.Size == 0 })
		slices.SortFunc(all, func(a, b checkpoint.Tensor) int { return comparePosition(&a, b.Part, b.Offset) })
		return all
	})}
}

func comparePosition(t *checkpoint.Tensor, part int, offset int64) int {
	return cmp.Or(cmp.Compare(t.Part, part), cmp.Compare(t.Offset, offset))
}

func (r *reader) ReadAt(dst []byte, t checkpoint.Tensor, offset int64) error {
	if offset < 0 || int64(len(dst)) > int64(t.Size)-offset {
		return r.File.ReadAt(dst, t, offset) // for its error
	}
	return r.ReadPart(dst, t.Part, t.Offset+offset)
}

func (r *reader) ReadPart(dst []byte, part int, offset int64) error {
	all := r.tensors()
	for len(dst) > 0 {
		i := sort.Search(len(all), func(i int) bool { return comparePosition(&all[i], part, offset) > 0 }) - 1
		if i < 0 || all[i].Part != part || offset-all[i].Offset >= int64(all[i].Size) {
			return r.File.ReadPart(dst, part, offset)
		}
		t := &all[i]
		n := min(int64(len(dst)), t.Offset+int64(t.Size)-offset)
		if err := r.readTensor(dst[:n], t, offset-t.Offset); err != nil {
			return err
		}
		dst, offset = dst[n:], offset+n
	}
	return nil
}

// readTensor fills dst from a range that lies within t.
func (r *reader) readTensor(dst []byte, t *checkpoint.Tensor, offset int64) error {
	e, isNew := r.cache.acquire(r.cached, t.Name, t.Size, r.mayAdd && len(r.local) == 0)
	if e == nil {
		if r.mayAdd && len(r.local) > 0 {
			r.cache.recordMiss(r.cached, r.local, t)
		}
		return r.File.ReadPart(dst, t.Part, t.Offset+offset)
	}
	defer r.cache.finish(r.cached, e)
	if isNew {
		e.err = r.File.ReadPart(e.data, t.Part, t.Offset)
		close(e.filled)
	}
	<-e.filled
	if e.err != nil && !isNew { // The error may be that of Backfill, which has opened the file by itself.
		return r.File.ReadPart(dst, t.Part, t.Offset+offset)
	}
	copy(dst, e.data[offset:])
	return e.err
}
