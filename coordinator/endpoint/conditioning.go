// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package endpoint

import (
	"cmp"
	"encoding/hex"
	"fmt"
	"slices"
	"sync"

	"github.com/zeebo/blake3"

	pb "github.com/distorch/distorch/proto/distorch/v1"
)

// conditionings is an LRU cache of the step-invariant inputs of branches, by digest. Entries
// outlive the stages that used them.
type conditionings struct {
	mu       sync.Mutex
	maxBytes int64
	bytes    int64
	all      map[string]*conditioning
	uses     uint64
}

type conditioning struct {
	tensors []*pb.Tensor
	bytes   int64
	used    uint64
}

func newConditionings(most int64) *conditionings {
	return &conditionings{maxBytes: most, all: map[string]*conditioning{}}
}

// put stores tensors, which must not be modified afterwards.
func (c *conditionings) put(tensors []*pb.Tensor) (digest string) {
	digest = Digest(tensors)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.uses++
	if k := c.all[digest]; k != nil {
		k.used = c.uses
		return digest
	}
	k := &conditioning{tensors: tensors, used: c.uses}
	for _, t := range tensors {
		k.bytes += int64(len(t.Data))
	}
	c.all[digest] = k
	for c.bytes += k.bytes; c.bytes > c.maxBytes && len(c.all) > 1; {
		c.evict(k)
	}
	return digest
}

// evict needs c.mu. It never evicts the newest entry.
func (c *conditionings) evict(newest *conditioning) {
	oldest := ""
	for d, k := range c.all {
		if k != newest && (oldest == "" || k.used < c.all[oldest].used) {
			oldest = d
		}
	}
	c.bytes -= c.all[oldest].bytes
	delete(c.all, oldest)
}

// find returns the tensors with a digest and marks them as used, or returns a *MissingError.
func (c *conditionings) find(digest string) ([]*pb.Tensor, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	k := c.all[digest]
	if k == nil {
		return nil, &MissingError{digest}
	}
	c.uses++
	k.used = c.uses
	return k.tensors, nil
}

// Keep caches the step-invariant tensors of a branch and returns the digest by which forwards refer
// to them. The tensors must not be modified afterwards.
func (s *Server) Keep(tensors []*pb.Tensor) (digest string) { return s.conditionings.put(tensors) }

// Kept reports whether a conditioning is cached, and marks it as recently used.
func (s *Server) Kept(digest string) bool {
	_, err := s.conditionings.find(digest)
	return err == nil
}

// Digest is BLAKE3 over names, dtypes, shapes and bytes, in order of name.
func Digest(tensors []*pb.Tensor) string {
	sorted := slices.Clone(tensors)
	slices.SortFunc(sorted, func(a, b *pb.Tensor) int { return cmp.Compare(a.Name, b.Name) })
	h := blake3.New()
	for _, t := range sorted {
		_, _ = fmt.Fprintf(h, "%q %s %v %d\n", t.Name, t.Dtype, t.Shape, len(t.Data)) // a hash does not fail
		_, _ = h.Write(t.Data)
	}
	return hex.EncodeToString(h.Sum(nil)[:32])
}
