// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/placement"
)

// ReasonCopy is the reason of a node whose file is not what the plan's other
// nodes have.
const ReasonCopy placement.ReasonKind = "copy"

// holder is a node's file of a model or LoRA, or nil.
func (w *reconciler) holder(file, node string) *Holder { return w.holds[[2]string{file, node}] }

// Common is, by model and LoRA, the content that plans rest on where nodes have
// different ones. Those whose copies are alike, as far as is known, are left out.
func Common(s Snapshot) map[string]string {
	w := newReconciler(s)
	out := map[string]string{}
	for key := range w.holds {
		if _, done := out[key[0]]; !done {
			if c := w.majorityContent(key[0], &Spec{}); c != "" {
				out[key[0]] = c
			}
		}
	}
	return out
}

// majorityContent is the one content of a file that a deployment may rest on: what most
// nodes have, then what runs, then what most files hold, then the lowest. A person
// who pins or excludes nodes chooses among what the others have. It is empty where
// nothing is known to differ.
func (w *reconciler) majorityContent(file string, spec *Spec) string {
	nodes, files, allowed, pinned := map[string]int{}, map[string]int{}, map[string]bool{}, map[string]bool{}
	for i := range w.nodes {
		n := &w.nodes[i]
		h := w.holder(file, n.ID)
		if h == nil || h.Content == "" {
			continue
		}
		named := func(label string) bool { return label == n.ID || label == n.Name }
		files[h.Content] += max(0, h.Alike-1)
		for k, content := range append([]string{h.Content}, h.Others...) {
			files[content]++
			if slices.Contains(h.Others[:max(0, k-1)], content) {
				continue // a node counts once
			}
			nodes[content]++
			if !slices.ContainsFunc(spec.Excludes, named) {
				allowed[content] = true
			}
			if slices.ContainsFunc(spec.Pins, func(p Pin) bool { return named(p.Node) }) {
				pinned[content] = true
			}
		}
	}
	if len(nodes) < 2 {
		return ""
	}
	if len(pinned) > 0 {
		allowed = pinned
	}
	runs := map[string]int{}
	for _, p := range w.stored {
		if p.Model == file {
			runs[w.contentOf(p)]++
		}
	}
	best := ""
	for c := range nodes {
		if len(allowed) > 0 && !allowed[c] {
			continue
		}
		if best == "" || cmp.Or(
			cmp.Compare(nodes[c], nodes[best]), cmp.Compare(runs[c], runs[best]), cmp.Compare(files[c], files[best]), cmp.Compare(best, c),
		) > 0 {
			best = c
		}
	}
	return best
}

// file is a checkpoint or LoRA that a plan reads on each of its nodes.
type file struct {
	id, name string
	content  string // that the plan rests on; empty: any
}

// files are those of a deployment, with what the plan's nodes are to have.
func (w *reconciler) files(spec *Spec) []file {
	var out []file
	for _, id := range spec.weightFiles() {
		out = append(out, file{id, w.fileName(id), w.majorityContent(id, spec)})
	}
	for _, l := range spec.LoRAs {
		if !l.Brought { // what clients bring is named by its digest
			out = append(out, file{l.ID, l.Name, w.majorityContent(l.ID, spec)})
		}
	}
	return out
}

// weightFiles returns the deployment's files without those of LoRAs. The model's own is first.
func (in *inputs) weightFiles() []file { return in.files[:len(in.spec.weightFiles())] }

// fileName returns the name of a file, or its id if it is unknown.
func (w *reconciler) fileName(id string) string {
	if m := w.model[id]; m != nil {
		return m.Name
	}
	return id
}

// copyMismatch returns why a node's files cannot be used together with those of the others, or "".
func (w *reconciler) copyMismatch(node string, files []file) string {
	for _, f := range files {
		h := w.holder(f.id, node)
		if f.content == "" || h == nil || h.Content == "" || h.has(f.content) {
			continue
		}
		return fmt.Sprintf("its copy of %s differs from that of %s; `distorch models verify` says where", f.name, w.holderNames(f))
	}
	return ""
}

// holderNames names some of the nodes that have a file with a given content.
func (w *reconciler) holderNames(f file) string {
	const most = 3
	var names []string
	for i := range w.nodes {
		if h := w.holder(f.id, w.nodes[i].ID); h != nil && h.has(f.content) {
			names = append(names, w.nodes[i].Name)
		}
	}
	slices.Sort(names)
	return plaintext.ListAnd(names, most)
}

// staleCopy says why a plan's nodes do not read the same bytes, or not those
// that it was made for.
func (w *reconciler) staleCopy(spec *Spec, p *Plan) string {
	files := w.files(spec)
	for _, s := range p.assignments() {
		if why := w.copyMismatch(s.Node, files); why != "" {
			return "node " + s.Name + ": " + why
		}
		for _, id := range spec.weightFiles() {
			if h, wanted := w.holder(id, s.Node), p.wantedContent(id); wanted != "" && h != nil && h.Content != "" && !h.has(wanted) {
				return "node " + s.Name + " has another content of " + w.fileName(id) + " than when it was placed"
			}
		}
		for _, f := range files {
			if h := w.holder(f.id, s.Node); h != nil && len(h.Others) > 0 && p.wantedContent(f.id) == "" {
				return "node " + s.Name + " has several files of " + f.name + ", which differ, and the plan names none"
			}
		}
	}
	return ""
}

// wantedContent returns the content that a plan requires of one of its files.
func (p *Plan) wantedContent(file string) string {
	if p.Recorded != nil {
		if i := slices.IndexFunc(p.Recorded.Files, func(f RecordedFile) bool { return f.ID == file }); i >= 0 {
			return p.Recorded.Files[i].Content
		}
	}
	for i := range p.LoRAs {
		if p.LoRAs[i].ID == file {
			return p.LoRAs[i].Content
		}
	}
	return p.Content
}

// contentOf is what a plan reads: what it was made for or, if that was not known
// then, what its nodes have now. It is empty where that is not known or not one.
func (w *reconciler) contentOf(p *Plan) string { return cmp.Or(p.Content, w.commonContent(p, p.Model)) }

// plannedContent returns the content of a file that a new plan reads, or "" if it is not known.
func (w *reconciler) plannedContent(p *Plan, f file) string {
	content := cmp.Or(f.content, w.commonContent(p, f.id))
	if content == "" && w.isDownloaded(p, f.id) {
		return w.downloadedContent(f.id)
	}
	return content
}

// commonContent returns the content of a file on a plan's nodes, or "" if it is unknown or differs.
func (w *reconciler) commonContent(p *Plan, file string) (content string) {
	for _, s := range p.assignments() {
		h := w.holder(file, s.Node)
		if h == nil || h.Content == "" {
			continue
		}
		if content != "" && h.Content != content {
			return ""
		}
		content = h.Content
	}
	return content
}

// fileOf tells a node's file of a model from what it was.
func (w *reconciler) fileOf(model, node string) string {
	if h := w.holder(model, node); h != nil {
		return h.File
	}
	return ""
}
