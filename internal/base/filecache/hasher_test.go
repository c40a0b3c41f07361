// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package filecache

import (
	"crypto/sha256"
	"fmt"
	"hash"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"
)

// gatedHash blocks until gate is closed.
type gatedHash struct {
	hash.Hash
	gate chan struct{}
}

func (g gatedHash) Write(p []byte) (int, error) {
	<-g.gate
	return g.Hash.Write(p)
}

func TestWritesRunAheadOfTheHashByABoundedSize(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		data := make([]byte, (hashChunks+4)*hashChunkBytes+1)
		rand.NewChaCha8([32]byte{}).Read(data)
		gate, written := make(chan struct{}), 0
		h := startHasher(gatedHash{sha256.New(), gate})
		go func() {
			reused := make([]byte, 2*hashChunkBytes)
			for part := range slices.Chunk(data, len(reused)) {
				n, _ := h.Write(reused[:copy(reused, part)])
				written += n
			}
		}()
		synctest.Wait()
		if written != hashChunks*hashChunkBytes {
			t.Errorf("%d bytes are queued, want %d", written, hashChunks*hashChunkBytes)
		}
		close(gate)
		synctest.Wait()
		if got, want := h.finish(), fmt.Sprintf("%x", sha256.Sum256(data)); got != want {
			t.Errorf("digest %s, want %s", got, want)
		}
	})
}
