// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filecache

import (
	"encoding/hex"
	"hash"
	"slices"
	"sync"
)

// A backgroundHasher queues at most 8 MiB, which a link of 1 Gbit/s delivers in 70 ms.
const (
	hashChunkBytes = 256 << 10
	hashChunks     = 32
)

// backgroundHasher is a writer that hashes in another goroutine. On a CPU without SHA instructions,
// SHA-256 takes as long as receiving and writing a file, and one core cannot do both at 1 Gbit/s.
type backgroundHasher struct {
	queued, free chan []byte
	// finish ends the goroutine and returns the digest in hexadecimal. It must be called, and may be
	// called again. No Write may follow it.
	finish func() string
}

func startHasher(h hash.Hash) *backgroundHasher {
	b := &backgroundHasher{queued: make(chan []byte, hashChunks-1), free: make(chan []byte, hashChunks+1)}
	var running sync.WaitGroup
	running.Go(func() {
		for chunk := range b.queued {
			_, _ = h.Write(chunk) // a hash never fails
			b.free <- chunk       // has space for the queued chunks, this one and that of a blocked Write
		}
	})
	b.finish = sync.OnceValue(func() string {
		close(b.queued)
		running.Wait()
		return hex.EncodeToString(h.Sum(nil))
	})
	return b
}

// Write queues a copy of p. It blocks while the queue is full.
func (b *backgroundHasher) Write(p []byte) (int, error) {
	for part := range slices.Chunk(p, hashChunkBytes) {
		var chunk []byte
		select {
		case chunk = <-b.free:
		default:
		}
		b.queued <- append(chunk[:0], part...)
	}
	return len(p), nil
}
