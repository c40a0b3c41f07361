// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package stage

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"sync"

	"github.com/distorch/distorch/agent/engine"
	"github.com/distorch/distorch/model/graph"
)

// maxIdleGraphs bounds the compiled graphs that a stage keeps for later runs.
const maxIdleGraphs = 4

// graphKey identifies a recorded graph with its kept inputs, or the dimensions of a hand-written one.
type graphKey [sha256.Size]byte

func newGraphKey(text []byte, kept []int) graphKey {
	return sha256.Sum256(fmt.Appendf(nil, "%x %v", sha256.Sum256(text), kept))
}

func newDimsKey(dims graph.Dims) graphKey {
	return sha256.Sum256(fmt.Append(nil, dims)) // fmt sorts the keys
}

// compiledGraph is a graph that is specialised for a request and compiled. It holds no device
// memory.
type compiledGraph struct {
	key      graphKey
	program  *graph.Program
	launches []graph.Launch
	programs []engine.Program
	splits   *splitPlan // nil unless a forward has asked for the step cache
}

func (g compiledGraph) release() { releasePrograms(slices.Concat(g.programs, g.splits.programs())) }

// releasePrograms frees compiled segments in an engine that keeps them. Without that, a
// client whose graph differs in every step would exhaust the engine's memory.
func releasePrograms(programs []engine.Program) {
	released := map[engine.Program]bool{}
	for _, p := range programs {
		if held, ok := p.(interface{ Release() }); ok && !released[p] {
			released[p] = true
			held.Release()
		}
	}
}

// idleGraphs is an LRU cache of the compiled graphs of finished runs. Each sampling, and each call of a
// text encoder or a VAE, is a run that would otherwise compile the same graph again. A graph belongs
// either to one run or to the cache. The zero value is ready, and it is safe for concurrent use.
type idleGraphs struct {
	mu       sync.Mutex
	graphs   []compiledGraph // the most recently used last
	isClosed bool
	extra    int // capacity beyond maxIdleGraphs
}

// take removes a graph from the cache and returns it.
func (c *idleGraphs) take(key graphKey) (g compiledGraph, found bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	i := slices.IndexFunc(c.graphs, func(g compiledGraph) bool { return g.key == key })
	if i < 0 {
		return g, false
	}
	g = c.graphs[i]
	c.graphs = slices.Delete(c.graphs, i, i+1)
	return g, true
}

// put adds a graph. It releases the least recently used one if the cache is full or closed.
func (c *idleGraphs) put(g compiledGraph) {
	c.mu.Lock()
	var evicted compiledGraph
	if c.graphs = append(c.graphs, g); c.isClosed || len(c.graphs) > maxIdleGraphs+c.extra {
		evicted = c.graphs[0]
		c.graphs = slices.Delete(c.graphs, 0, 1)
	}
	c.mu.Unlock()
	evicted.release()
}

// close releases all graphs, including those that are put later.
func (c *idleGraphs) close() {
	c.mu.Lock()
	graphs := c.graphs
	c.graphs, c.isClosed = nil, true
	c.mu.Unlock()
	for _, g := range graphs {
		g.release()
	}
}
