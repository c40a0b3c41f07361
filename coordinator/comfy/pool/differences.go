// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy/internal/filestore"
)

// maxDifferences is how many differences of one kind are listed for a worker.
const maxDifferences = 10

// differenceReport describes how workers differ, for `comfy list`. Its methods need the pool's lock.
type differenceReport struct {
	*unevenness
	sizes map[*worker]map[string]int64
}

func (p *Pool) newDifferenceReport() differenceReport {
	r := differenceReport{unevenness: p.unevenness(), sizes: map[*worker]map[string]int64{}}
	for _, w := range r.peers {
		r.sizes[w] = w.modelSizes()
	}
	return r
}

// describe returns a sentence for each difference of a worker. A difference in content is listed
// for the worker whose name is later.
func (r differenceReport) describe(w *worker) (out []string) {
	i := slices.Index(r.peers, w)
	if i < 0 {
		return nil
	}
	for _, kind := range [][]string{r.inputs(w), r.lackedEmbeddings(w), r.models(w, r.peers[:i]), differingOwnFiles(w, r.peers[:i])} {
		slices.Sort(kind)
		out = append(out, kind[:min(len(kind), maxDifferences)]...)
		if len(kind) > maxDifferences {
			out = append(out, fmt.Sprintf("and %d more of this kind", len(kind)-maxDifferences))
		}
	}
	return out
}

func (r differenceReport) inputs(w *worker) []string {
	found := map[[2]string]string{}
	for name := range r.classes {
		c, ok := w.classes[name]
		if !ok {
			continue
		}
		for _, o := range slices.Backward(r.peers) { // the first peer is named
			for input, theirs := range o.classes[name].inputs {
				if ours, ok := c.inputs[input]; !ok {
					found[[2]string{name, input}] = fmt.Sprintf("node %s lacks the input %s, which %s has", name, input, o.registration.Name)
				} else if ours.isRequired && !theirs.isRequired {
					found[[2]string{name, input}] = fmt.Sprintf("node %s requires the input %s, which is optional on %s", name, input, o.registration.Name)
				}
			}
		}
	}
	return slices.Collect(maps.Values(found))
}

func (r differenceReport) lackedEmbeddings(w *worker) []string {
	found := map[string]string{}
	for _, o := range slices.Backward(r.peers) {
		for _, name := range o.inventory.embeddings {
			if !w.inventory.hasEmbedding(name) {
				found[name] = fmt.Sprintf("lacks the embedding %s, which %s has", name, o.registration.Name)
			}
		}
	}
	return slices.Collect(maps.Values(found))
}

// models compares sizes, and the digests of the files that prompts have named.
func (r differenceReport) models(w *worker, earlier []*worker) (out []string) {
	for name, size := range r.sizes[w] {
		i := slices.IndexFunc(earlier, func(o *worker) bool { return r.sizes[o][name] > 0 && r.sizes[o][name] != size })
		if i >= 0 && size > 0 {
			out = append(out, fmt.Sprintf("%s has %d bytes, but %d on %s", name, size, r.sizes[earlier[i]][name], earlier[i].registration.Name))
		}
	}
	for name, digests := range w.digests {
		other := firstName(earlier, func(o *worker) bool { return digests.differsFrom(o.digests[name]) })
		isListed := slices.ContainsFunc(out, func(sentence string) bool { return strings.Contains(sentence, "/"+name+" has ") })
		if other != "" && !isListed {
			out = append(out, fmt.Sprintf("the model file %s has other content than on %s", name, other))
		}
	}
	return out
}

// differingOwnFiles compares the workers' own files that prompts have named within ownFileTTL.
func differingOwnFiles(w *worker, earlier []*worker) (out []string) {
	for f, ours := range w.own.entries {
		other := firstName(earlier, func(o *worker) bool {
			theirs := o.own.entries[f]
			return theirs != nil && theirs.exists && ours.exists && theirs.differsFrom(ours.ownFile)
		})
		if other != "" {
			out = append(out, fmt.Sprintf("%s has other content than on %s", filestore.PathOf(f), other))
		}
	}
	return out
}
