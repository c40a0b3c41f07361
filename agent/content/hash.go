// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package content

import (
	"cmp"
	"context"
	"fmt"
	"runtime"
	"sync"

	"github.com/zeebo/blake3"
	"golang.org/x/sync/errgroup"

	"github.com/distorch/distorch/internal/base/longlock"
	"github.com/distorch/distorch/model/checkpoint"
)

// workers of one file: one reads, in the file's order, which is what disks and
// read-ahead are fast at, while the others hash.
const workers = 3

// Options of Hash.
type Options struct {
	// Wait returns when the next piece of a few megabytes may be read; nil: at once.
	Wait func(context.Context) error
	// Foreground leaves the priority as it is, for what somebody waits for.
	Foreground bool
	// Workers is the number of threads that read and hash. 0 means 3.
	Workers int
	// Progress is told how much is hashed, from one of several goroutines at a time;
	// may be nil.
	Progress func(done, total int64)
	// Partial keeps the progress of an interrupted call for the next one. It may be nil.
	Partial *Partial
}

// Partial holds the digests of the first pieces of one version of a checkpoint. The zero value has
// none. Only one call of Hash may use it at a time.
type Partial struct {
	stamp   checkpoint.Stamp
	digests []Digest
}

// Hash reads a checkpoint whole, at the lowest I/O priority that the system knows
// unless the options say otherwise, and says as what it was read. A file that changes meanwhile is a
// *checkpoint.ChangedError.
func Hash(ctx context.Context, path string, o Options) (*Content, checkpoint.Stamp, error) {
	stamp, err := checkpoint.StampOf(path)
	if err != nil {
		return nil, nil, err
	}
	f, err := checkpoint.OpenBytes(path)
	if err != nil {
		return nil, nil, err
	}
	defer f.Close()
	blocks, pieces := cut(f.Tensors())
	sizes := make([]int64, len(stamp))
	for i := range stamp {
		sizes[i] = stamp[i].Bytes
	}
	pieces = cover(pieces, sizes)
	partial := cmp.Or(o.Partial, &Partial{})
	if !partial.stamp.Equal(stamp) {
		*partial = Partial{}
	}
	digests, err := hashPieces(ctx, f, pieces, partial.digests, o)
	*partial = Partial{}
	if changed := stamp.Check(); changed != nil {
		return nil, nil, changed // which explains what else went wrong
	}
	if err != nil {
		*partial = Partial{stamp, digests}
		return nil, nil, err
	}
	c := combine(blocks, pieces, digests)
	c.Sums = sumsOf(sizes, pieces, digests)
	return c, stamp, nil
}

// hashPieces returns the digests of pieces, and reads only the pieces after the known digests. With
// an error, it returns the digests so far.
func hashPieces(ctx context.Context, f checkpoint.File, pieces []piece, known []Digest, o Options) ([]Digest, error) {
	digests := make([]Digest, len(pieces))
	q := &queue{file: f, pieces: pieces, wait: o.Wait, next: copy(digests, known)}
	var done, total, largest int64
	for i, p := range pieces {
		if total, largest = total+p.size, max(largest, p.size); i < q.next {
			done = total
		}
	}
	var mu sync.Mutex
	g, ctx := errgroup.WithContext(ctx)
	for range min(cmp.Or(o.Workers, workers), len(pieces)) {
		g.Go(func() error {
			if !o.Foreground {
				runtime.LockOSThread() // and never unlocked: the thread ends with its priority
				yield()
			}
			buf := make([]byte, largest)
			for {
				i, piece, err := q.read(ctx, buf)
				if err != nil || piece == nil {
					return err
				}
				digests[i] = blake3.Sum256(piece)
				mu.Lock()
				if done += int64(len(piece)); o.Progress != nil {
					o.Progress(done, total)
				}
				mu.Unlock()
			}
		})
	}
	err := g.Wait()
	return digests[:q.next], err
}

// queue hands out a file's pieces, one after another.
type queue struct {
	file   checkpoint.File
	pieces []piece
	wait   func(context.Context) error

	mu   longlock.RWMutex // held while a piece is read
	next int
}

// read gives the next piece and its number; nil behind the last one.
func (q *queue) read(ctx context.Context, buf []byte) (int, []byte, error) {
	q.mu.Lock()
	defer q.mu.Unlock()
	if q.next == len(q.pieces) {
		return 0, nil, nil
	}
	if q.wait != nil {
		if err := q.wait(ctx); err != nil {
			return 0, nil, err
		}
	}
	if ctx.Err() != nil {
		return 0, nil, context.Cause(ctx)
	}
	i := q.next
	p := q.pieces[i]
	if err := q.file.ReadPart(buf[:p.size], p.part, p.offset); err != nil {
		return 0, nil, fmt.Errorf("read %s: %w", q.file.Path(), err)
	}
	q.next++
	return i, buf[:p.size], nil
}
