// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"path"
	"slices"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
)

// ComfyUI starts a chat or a model state empty if its file is missing. The pool therefore knows each worker's files in
// models/model_states, and never lets one worker open a state that only another worker has.

// anyState stands for the name of a model state that another node computes. It is no file's name.
const anyState = "\x00"

// modelStates returns the names of the worker's model states, without their extension.
func (a api) modelStates(ctx context.Context) (names []string, err error) {
	raw, err := a.read(ctx, http.MethodGet, "/api/chat/files", nil, nil, maxResponseBytes)
	if err == nil {
		err = json.Unmarshal(raw, &names)
	}
	return names, err
}

// normaliseStateName returns a file's name as modelStates lists it.
func normaliseStateName(name string) string {
	return strings.TrimSuffix(path.Clean(withSlashes(name)), ".safetensors")
}

// listLoadedStates returns the model states that a demand's stateful nodes continue. It omits those that the prompt
// creates or only overwrites.
func listLoadedStates(d *demand) (names []string) {
	var created []string
	for _, n := range d.stateful {
		if n.pack != modelStatePack || n.class == "SaveModelState" {
			continue
		}
		inputs := d.parsed().nodes[n.id].inputs
		value, hasName := inputs.Get("filename")
		name := anyState
		if text, isText := asText(value); isText {
			name = normaliseStateName(text)
		}
		if inputs.Text("mode") == "create state" {
			created = append(created, name)
		} else if hasName {
			names = append(names, name)
		}
	}
	return slices.DeleteFunc(names, func(name string) bool { return name != anyState && slices.Contains(created, name) })
}

// checkModelStates returns a *comfy.NoWorkerError if a worker lacks one of the states, and another registered worker
// has it. The lock is held.
func (p *Pool) checkModelStates(name string, states []string) error {
	peers := p.unevenness().peers
	i := slices.IndexFunc(peers, func(w *worker) bool { return w.registration.Name == name })
	if i < 0 || len(states) == 0 {
		return nil
	}
	own, isNamed := peers[i].inventory, map[string]bool{}
	for _, state := range states {
		isNamed[own.fold(state)] = true
	}
	isOwn := make(map[string]bool, len(own.states))
	for _, state := range own.states {
		isOwn[own.fold(state)] = true
	}
	for _, o := range peers {
		for _, state := range o.inventory.states {
			if other := o.registration.Name; (isNamed[own.fold(state)] || isNamed[anyState]) && !isOwn[own.fold(state)] && p.workers[other] != nil {
				return &comfy.NoWorkerError{Ambiguity: fmt.Sprintf(
					"the model state %s is on worker %s, but worker %s runs the chats and would start it empty; copy models/model_states/%s.safetensors to %s, or end the titles of its nodes in \" @%s\"",
					state, other, name, state, name, other)}
			}
		}
	}
	return nil
}

// findChatWorker returns the worker that answers a route of ComfyUI's chat. Until a prompt has chosen the home, that
// is the worker which it would prefer. filename may be empty, and live is not. The lock is held.
func (p *Pool) findChatWorker(live []*worker, filename string) (*worker, error) {
	states := []string{normaliseStateName(filename)}
	name := p.homeOf(modelStatePack)
	if name == "" {
		lacksChat := func(w *worker) int { return oneIf(!p.canBeHome(w.registration.Name, modelStatePack)) }
		lacksState := func(w *worker) int { return oneIf(p.checkModelStates(w.registration.Name, states) != nil) }
		name = slices.MinFunc(live, func(a, b *worker) int {
			return cmp.Or(cmp.Compare(lacksChat(a), lacksChat(b)), cmp.Compare(lacksState(a), lacksState(b)),
				cmp.Compare(len(b.inventory.states), len(a.inventory.states)), cmp.Compare(p.countHomes(b), p.countHomes(a)))
		}).registration.Name
	}
	if !p.isLive(name) {
		return nil, &comfy.NoWorkerError{Reason: "worker " + name + " holds the chats, and does not answer; start its ComfyUI"}
	}
	return p.workers[name], p.checkModelStates(name, states)
}
