// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/distorch/distorch/coordinator/comfy"
)

// Each node pack has one home: the worker that runs all of its nodes that may have state. Such prompts have that
// worker as their only candidate, so the scheduler starts them in the queue's order.

// homesName takes the place of a worker's name among the stored descriptions. No worker can have that name.
const homesName = "/homes"

// podReturnInGraces is how long a new pool waits for the registration of an autoscaled home, in multiples of
// Config.Grace. A pod is registered once it is ready, and it is not ready while it loads a model.
const podReturnInGraces = 12

// home is the worker that holds a node pack's state.
type home struct {
	Worker string `json:"worker"`
	Class  string `json:"class"` // of the node for which it was chosen
	// EndedAt is when its ComfyUI was last found to have ended, which loses the state in memory. It may be zero.
	EndedAt  time.Time `json:"ended_at,omitzero"`
	IsScaled bool      `json:"scaled,omitzero"`

	// awaitedUntil is the time until which it counts without a registration. It may be zero.
	awaitedUntil time.Time
}

// workerPack is a worker's name with the name of a pack that it has.
type workerPack struct{ worker, pack string }

// listPacks returns the packs of each worker. The pool's lock is held.
func listPacks(workers []*worker, names packNames) map[workerPack]bool {
	packs := map[workerPack]bool{}
	for _, w := range workers {
		for name := range w.classes {
			packs[workerPack{w.registration.Name, names.translate(w.packOf(name))}] = true
		}
	}
	return packs
}

// canBeHome reports whether a worker is registered and has a pack. It may be absent, because it still holds the
// state. The lock is held.
func (p *Pool) canBeHome(name, pack string) bool {
	return p.workers[name] != nil && p.unevenness().packs[workerPack{name, pack}]
}

// homeOf returns the name of a pack's home, or "" if it has none. The lock is held.
func (p *Pool) homeOf(pack string) string {
	h := p.homes[pack]
	w := p.workers[h.Worker]
	isAwaited := w == nil && time.Now().Before(h.awaitedUntil)
	isUndescribed := w != nil && h.IsScaled && w.classes == nil // the classes of pods are not stored
	if isAwaited || isUndescribed || p.canBeHome(h.Worker, pack) {
		return h.Worker
	}
	return ""
}

// stopAwaitingHome ends the wait for a worker's registration, because that worker has been removed. The lock is held.
func (p *Pool) stopAwaitingHome(name string) {
	for pack, h := range p.homes {
		if h.Worker == name {
			h.awaitedUntil = time.Time{}
			p.homes[pack] = h
		}
	}
}

// isLive reports whether a worker is registered and connected. The lock is held.
func (p *Pool) isLive(name string) bool { return p.workers[name] != nil && p.workers[name].live }

// isHomeUndecided reports whether it is too early to choose a pack's home. The stored homes may be unread, and a
// worker that is connecting may have model states. The lock is held.
func (p *Pool) isHomeUndecided(pack string) bool {
	return !p.absent.isLoaded || pack == modelStatePack && p.homeOf(pack) == "" && p.isConnecting()
}

// StatefulPacks implements comfy.Scheduler.
func (p *Pool) StatefulPacks(pr *comfy.Prompt) []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.listStatefulPacks(&demand{Prompt: pr})
}

// listStatefulPacks returns the sorted packs whose state a demand may use. The lock is held.
func (p *Pool) listStatefulPacks(d *demand) (packs []string) {
	for _, n := range p.findStatefulNodes(d) {
		packs = append(packs, n.pack)
	}
	slices.Sort(packs)
	return slices.Compact(packs)
}

// countHomes returns the number of packs whose home a worker is. The lock is held.
func (p *Pool) countHomes(w *worker) (count int) {
	for pack := range p.homes {
		if p.homeOf(pack) == w.registration.Name {
			count++
		}
	}
	return count
}

// lackedState returns the state that a demand needs and that another worker holds. The lock is held.
func (p *Pool) lackedState(w *worker, d *demand) (out []string) {
	for _, n := range p.findStatefulNodes(d) {
		if name := p.homeOf(n.pack); (d.node == "" || d.node == n.id) && name != "" && name != w.registration.Name {
			out = append(out, fmt.Sprintf("the state of %s (worker %s has it)", n.pack, name))
		}
	}
	return slices.Compact(out)
}

// chooseHomes gives a home among the workers to each pack of a demand that has none. It prefers a worker that has
// the prompt's model states, then one that can run the whole prompt, and then the home of other packs, so that later
// prompts can combine them. The lock is held.
func (p *Pool) chooseHomes(d *demand, workers []*worker) {
	for _, n := range p.findStatefulNodes(d) {
		if p.isHomeUndecided(n.pack) || p.homeOf(n.pack) != "" {
			continue
		}
		var best *worker
		var bestCost []int
		for _, w := range workers {
			if _, hasClass := w.classes[n.class]; !hasClass || !p.canBeHome(w.registration.Name, n.pack) {
				continue
			}
			lacked, states := 0, 0
			if n.pack == modelStatePack {
				lacked, states = oneIf(p.checkModelStates(w.registration.Name, listLoadedStates(d)) != nil), len(w.inventory.states)
			}
			cost := []int{lacked, min(len(p.missing(w, d)), 1), -states, oneIf(w.closing), -p.countHomes(w), oneIf(w.registration.Scaled)}
			if best == nil || slices.Compare(cost, bestCost) < 0 {
				best, bestCost = w, cost
			}
		}
		if best != nil {
			p.homes[n.pack] = home{Worker: best.registration.Name, Class: n.class, IsScaled: best.registration.Scaled}
		}
	}
}

func oneIf(condition bool) int {
	if condition {
		return 1
	}
	return 0
}

// findStart is partitionPrompt, and first chooses the homes that the prompt needs. Those last only if it can run. A
// split prompt starts from its home, which keeps its place in the order. The lock is held.
func (p *Pool) findStart(pr *comfy.Prompt, workers []*worker) ([]*worker, *cutPlan, error) {
	d := &demand{Prompt: pr}
	nodes := p.findStatefulNodes(d)
	if len(nodes) == 0 {
		return p.partitionPrompt(pr, workers)
	}
	for _, n := range nodes {
		if name := p.homeOf(n.pack); name != "" && p.homes[n.pack].IsScaled && !p.isLive(name) { // no known worker stands for it
			return nil, nil, absenceError(fmt.Sprintf(
				"pod %s holds the state of %s, and does not answer; once that pod is gone, another worker continues without that state", name, n.pack))
		}
	}
	before := maps.Clone(p.homes)
	p.chooseHomes(d, workers)
	if err := p.checkModelStates(p.homeOf(modelStatePack), listLoadedStates(d)); err != nil {
		p.homes = before
		return nil, nil, err
	}
	able, plan, err := p.partitionPrompt(pr, workers)
	if err != nil {
		p.homes = before
		return nil, nil, p.explainHomeConflict(d, workers, err)
	}
	if !maps.Equal(p.homes, before) {
		p.log.Info("chose the comfyui workers that hold the state of node packs", "homes", p.homes, "before", before)
		p.saveHomes()
	}
	if i := slices.IndexFunc(workers, func(w *worker) bool { return w.registration.Name == p.homeOf(nodes[0].pack) }); i >= 0 && plan != nil && !plan.isWhole {
		able = workers[i : i+1 : i+1]
	}
	return able, plan, nil
}

// explainHomeConflict replaces the error of a prompt that one of the workers could run, if it held the state. The lock
// is held.
func (p *Pool) explainHomeConflict(d *demand, workers []*worker, err error) error {
	if refusal, ok := errors.AsType[*comfy.NoWorkerError](err); !ok || refusal.Ambiguity != "" {
		return err
	}
	other := firstName(workers, func(w *worker) bool { return len(p.missing(w, &demand{Prompt: d.Prompt, isStateKnown: true})) == 0 })
	for _, n := range d.stateful {
		name := p.homeOf(n.pack)
		if i := slices.IndexFunc(workers, func(w *worker) bool { return w.registration.Name == name }); i >= 0 && other != "" && other != name {
			return &comfy.NoWorkerError{Ambiguity: fmt.Sprintf(
				"node %s (%s) may have state, because %s. Worker %s holds that state, but lacks %s; install that there, or end the node's title in \" @%s\" to use that worker's own state",
				n.id, n.class, n.Cause, name, strings.Join(p.missing(workers[i], d), ", "), other)}
		}
	}
	return err
}

// explainAbsentHome extends the reason why a prompt waits, if one of its homes is absent. The lock is held.
func (p *Pool) explainAbsentHome(pr *comfy.Prompt, absence error) error {
	for _, n := range p.findStatefulNodes(&demand{Prompt: pr}) {
		if name := p.homeOf(n.pack); absence != nil && name != "" && !p.isLive(name) {
			return fmt.Errorf("%w, and %s holds the state of %s; after `distorch comfy remove %s`, another worker continues without that state", absence, name, n.pack, name)
		}
	}
	return absence
}

// noteEnd records that the worker's ComfyUI has ended. The pool's lock is held.
func (w *worker) noteEnd() {
	p := w.pool
	for pack, h := range p.homes {
		if h.Worker == w.registration.Name && pack != modelStatePack {
			w.log.Warn("comfyui worker has ended, so a node pack's state in memory starts again", "pack", pack)
			h.EndedAt = time.Now().UTC()
			p.homes[pack] = h
			p.saveHomes()
		}
	}
}

// describeHomes returns a sentence for each pack whose home the worker is, if there are other workers. The lock is held.
func (p *Pool) describeHomes(w *worker) (out []string) {
	classes := p.unevenness().state
	for _, pack := range slices.Sorted(maps.Keys(p.homes)) {
		if len(p.workers) < 2 || p.homeOf(pack) != w.registration.Name {
			continue
		}
		name := p.homes[pack].Class
		if classes[name].pack != pack { // a later report has cleared that class
			names := slices.DeleteFunc(slices.Collect(maps.Keys(classes)), func(other string) bool { return classes[other].pack != pack })
			if len(names) == 0 {
				continue
			}
			name = slices.Min(names)
		}
		sentence := fmt.Sprintf("holds the state of %s: prompts with nodes such as %s run only here, in order. That node may have state, because %s", pack, name, classes[name].Cause)
		if at := p.homes[pack].EndedAt; !at.IsZero() {
			sentence += ". Its ComfyUI ended at " + at.Format(time.RFC3339) + ", so the state in its memory is lost"
		}
		out = append(out, sentence)
	}
	return out
}

// saveHomes has the homes written to the blob store. The lock is held.
func (p *Pool) saveHomes() {
	if p.cfg.Blobs != nil {
		p.absent.unsaved[homesName] = toJSON(p.homes)
		wakeReceiver(p.absent.wake)
	}
}

// loadHomes reads the homes of an earlier process. No home is chosen before that.
func (p *Pool) loadHomes(ctx context.Context) error {
	encoded, err := p.readCompressed(ctx, descriptionKey(homesName))
	if err != nil {
		return err
	}
	var homes map[string]home
	if err := json.Unmarshal(encoded, &homes); err != nil {
		return err
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for pack, h := range homes {
		if h.IsScaled {
			h.awaitedUntil = time.Now().Add(podReturnInGraces * p.cfg.Grace)
		}
		p.homes[pack] = h
	}
	return nil
}
