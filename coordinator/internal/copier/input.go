// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package copier

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/coordinator/internal/clusterstate"
	"github.com/distorch/distorch/coordinator/internal/convert"
	"github.com/distorch/distorch/coordinator/internal/copyplan"
	"github.com/distorch/distorch/coordinator/internal/modelcache"
	"github.com/distorch/distorch/internal/base/devicename"
	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

// entryUse is the use of a cache entry during this term. It outlasts the entry's claims and its eviction.
type entryUse struct {
	revision int64 // of the latest state in which it was claimed and placed
	speed    float64
	forwards int
}

// observeUses records the entries that clients use in a state.
func (c *Copier) observeUses(st *store.State) {
	maps.DeleteFunc(c.uses, func(name string, _ entryUse) bool { return st.Specs[name].Value == nil })
	for of, claim := range st.Claims {
		spec, seats := st.Specs[of.Of].Value, store.Seats(st.Plans[of.Of].Value)
		if spec == nil || len(seats) == 0 {
			continue
		}
		u := entryUse{revision: st.Revision, forwards: max(c.uses[of.Of].forwards, int(claim.Value.GetDemand().GetReady()))}
		for _, s := range seats {
			u.speed = max(u.speed, speedOf(st.Nodes[s.GetNode()].Value, spec))
		}
		c.uses[of.Of] = u
	}
}

// models returns the used entries that further nodes may run, by name.
func (c *Copier) models(st *store.State) (out []copyplan.Model) {
	for _, name := range slices.Sorted(maps.Keys(c.uses)) {
		spec, u := st.Specs[name].Value, c.uses[name]
		isManual := len(spec.GetPins()) > 0 || spec.GetAllocation() != "" || spec.GetVirtualVramBytes() > 0
		if isManual || spec.GetRebalance() == "never" || spec.GetClient() == modelcache.StreamClient {
			continue
		}
		part := spec.GetRecorded().GetPart()
		m := copyplan.Model{
			Files:    append(convert.SpecFiles(st, spec), convert.SpecFiles(st, st.Specs[spec.GetSecond()].Value)...),
			LastUsed: u.revision, IsDiffusion: part == "" || part == "diffusion", Speed: u.speed, Forwards: u.forwards,
		}
		for id, e := range st.Nodes {
			n := e.Value
			if speed := speedOf(n, spec); speed > 0 && isAvailable(st, n) {
				m.Nodes = append(m.Nodes, copyplan.Node{ID: id, Speed: speed, CanCopy: n.GetBackgroundCopies()})
			}
		}
		out = append(out, m)
	}
	return out
}

// isAvailable reports whether a node takes new work.
func isAvailable(st *store.State, n *pb.NodeRecord) bool {
	return !n.GetStopping() && !clusterstate.TakesNoWork(n) && st.Cordons[n.GetId()].Value == nil
}

// operatorFiles returns the files of operators' deployments. Their copies may be needed for a failover.
func operatorFiles(st *store.State) (ids []string) {
	for _, e := range st.Specs {
		if e.Value.GetClient() == "" {
			ids = append(ids, convert.SpecFiles(st, e.Value)...)
		}
	}
	return ids
}

// speedOf returns the FLOPs per second of a node's fastest device for a deployment, or 0 if it has none.
func speedOf(n *pb.NodeRecord, spec *pb.DeploymentSpec) (speed float64) {
	for _, d := range n.GetDevices() {
		isExcluded := devicename.List(spec.GetExcludes()).Excludes(n.GetId(), n.GetName(), d.GetName())
		if isExcluded || spec.GetRecorded() != nil && d.GetRecordingVersion() == 0 {
			continue
		}
		for _, r := range d.GetRates() {
			speed = max(speed, r.GetLinearFlopsPerSecond())
		}
	}
	return speed
}

// originalContent returns the content id of a file in the nodes' model folders. It returns "" if the
// file was deleted, is not hashed yet, or differs between nodes.
func originalContent(st *store.State, file string) (content string) {
	for node := range st.Nodes {
		h := st.Holders[store.NodeOf{Of: file, Node: node}].Value
		if h.GetCached() || h.GetContent() == "" {
			continue
		}
		if len(h.GetOthers()) > 0 || content != "" && content != h.GetContent() {
			return ""
		}
		content = h.GetContent()
	}
	return content
}

// HasDifferentOriginals reports whether the model folders hold several contents under one id. No copy of it starts.
func HasDifferentOriginals(st *store.State, file string) bool {
	for node := range st.Nodes {
		if h := st.Holders[store.NodeOf{Of: file, Node: node}].Value; !h.GetCached() && h.GetContent() != "" {
			return originalContent(st, file) == ""
		}
	}
	return false
}

// describeFile returns the nodes that have a file. The cached copy of a replaced file does not count.
func describeFile(st *store.State, file string) (f copyplan.File) {
	content := originalContent(st, file)
	for _, node := range slices.Sorted(maps.Keys(st.Nodes)) {
		h := st.Holders[store.NodeOf{Of: file, Node: node}].Value
		if h == nil || h.GetCached() && h.GetContent() != "" && h.GetContent() != content {
			continue
		}
		f.Holders = append(f.Holders, node)
		if content != "" && h.GetSums() != "" {
			f.Sources = append(f.Sources, node)
		}
	}
	return f
}
