// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pool

import (
	"cmp"
	"maps"
	"net/url"
	"path"
	"slices"
	"strconv"
	"strings"

	"github.com/distorch/distorch/coordinator/comfy"
)

// maxRecentPrompts is how many of its finished prompts a worker may still list in a queue that was
// read just before they ended.
const maxRecentPrompts = 16

// Device is a compute device of the cluster.
type Device struct {
	Node string // the node's name
	Host string // of the node's address
	Name string // such as cuda:0
}

// Workers implements comfy.Scheduler.
func (p *Pool) Workers() (all []comfy.WorkerStatus, revision uint64) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.offerSeen != p.stale {
		p.offerSeen = p.stale
		p.revision++
	}
	workers := slices.SortedFunc(maps.Values(p.workers), func(a, b *worker) int {
		return cmp.Or(cmp.Compare(a.used, b.used), strings.Compare(a.registration.Name, b.registration.Name))
	})
	all = make([]comfy.WorkerStatus, len(workers))
	for i, w := range workers {
		all[i] = comfy.WorkerStatus{
			Name: w.registration.Name, Live: w.live, Problem: w.problem, Leased: w.lease != nil || w.stuck != "" || p.adoptions[w.registration.Name] > 0, Closing: w.closing,
			Foreign: w.foreign, Models: w.loaded, Unloads: w.unloads,
		}
		if len(w.stats.Devices) > 0 {
			all[i].Device = w.stats.Devices[0].Name
		}
	}
	return all, p.revision
}

// Candidates implements comfy.Scheduler.
func (p *Pool) Candidates(pr *comfy.Prompt) (out []comfy.Candidate, err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	able, err := p.findWorkers(pr)
	if err != nil {
		return nil, err
	}
	d, groups := &demand{Prompt: pr}, groupDevices(p.models)
	for _, w := range able {
		c := comfy.Candidate{Worker: w.registration.Name, Shared: w.deviceGroup(groups)}
		for _, choice := range pr.Choices {
			if m, ok := p.clusterModel(w, d, choice); ok {
				c.Shared, c.StepSeconds = m.deviceGroup(groups), max(c.StepSeconds, m.StepSeconds)
				continue
			}
			c.ModelBytes += w.sizes[modelFile{choice.Input, withSlashes(choice.Value)}]
		}
		out = append(out, c)
	}
	return out, nil
}

// ReserveOn implements comfy.Scheduler.
func (p *Pool) ReserveOn(pr *comfy.Prompt, name string) (comfy.Lease, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	w := p.workers[name]
	if w == nil || !w.isFree() {
		return nil, comfy.ErrBusy
	}
	return p.leaseFor(w, pr)
}

// clusterModel returns the cluster's model that w would use for a loader's choice. The lock is held.
func (p *Pool) clusterModel(w *worker, d *demand, c comfy.Choice) (Model, bool) {
	l, isLoader := loaderOf(c.Class)
	if !isLoader || l.input != c.Input {
		return Model{}, false
	}
	m, ok := p.resolveModel(w, l, c.Value)
	return m.Model, ok && p.placeLoader(d.view(p, w), c.Node).inputs != nil
}

// groupDevices returns a group name for each device that a model computes on. Devices have the same
// name if models connect them, directly or through other devices.
func groupDevices(models []Model) map[Device]string {
	groups := map[Device]string{}
	for _, m := range models {
		for _, d := range m.Devices {
			if old, ok := groups[d]; ok {
				for other, group := range groups {
					if group == old {
						groups[other] = m.groupName()
					}
				}
			}
			groups[d] = m.groupName()
		}
	}
	return groups
}

func (m Model) groupName() string { return cmp.Or(m.Deployment, m.File) }

func (m Model) deviceGroup(groups map[Device]string) string {
	if len(m.Devices) == 0 {
		return m.groupName()
	}
	return groups[m.Devices[0]]
}

// deviceGroup returns the group of the worker's own GPU, or "" if no deployment uses it. The lock is held.
func (w *worker) deviceGroup(groups map[Device]string) string {
	if len(groups) == 0 {
		return ""
	}
	u, err := url.Parse(w.registration.URL)
	gpu, ok := gpuIndex(w.stats)
	if err != nil || !ok {
		return ""
	}
	for d, group := range groups {
		isSameHost := strings.EqualFold(u.Hostname(), d.Host) || strings.EqualFold(u.Hostname(), d.Node)
		if isSameHost && strings.HasSuffix(d.Name, ":"+gpu) {
			return group
		}
	}
	return ""
}

// gpuIndex returns the index of a ComfyUI's GPU on its machine. With --cuda-device, ComfyUI hides the
// other GPUs and reports the index 0.
func gpuIndex(stats comfy.SystemStats) (string, bool) {
	if len(stats.Devices) == 0 || stats.Devices[0].Index == nil {
		return "", false
	}
	argv := stats.System.Argv
	for i, arg := range argv {
		if index, ok := strings.CutPrefix(arg, "--cuda-device="); ok {
			return index, true
		}
		if arg == "--cuda-device" && i+1 < len(argv) {
			return argv[i+1], true
		}
	}
	return strconv.Itoa(*stats.Devices[0].Index), true
}

// modelNames returns the model files that a prompt chooses.
func modelNames(pr *comfy.Prompt) (names []string) {
	for _, c := range pr.Choices {
		if isModelName(c.Value) {
			names = append(names, c.Value)
		}
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func isModelName(name string) bool {
	return slices.Contains([]string{".safetensors", ".sft", ".gguf", ".ckpt", ".pt", ".pth", ".bin"}, strings.ToLower(path.Ext(name)))
}

// markCold records that the worker may have unloaded its models. The lock is held.
func (w *worker) markCold() {
	w.loaded = nil
	w.pool.unloads++
	w.unloads = w.pool.unloads
}

// rememberPrompt keeps the id of a finished prompt, so that it does not count as foreign. The lock is held.
func (w *worker) rememberPrompt(id string) {
	if id != "" {
		w.recent = append(w.recent[max(len(w.recent)+1-maxRecentPrompts, 0):], id)
	}
}

// countForeign sets the number of prompts in the worker's queue that other clients sent. total is the
// queue's length, and has reports whether it holds a prompt. The lock is held.
func (w *worker) countForeign(total int, has func(id string) bool) {
	if w.lease != nil && has(w.lease.promptID()) {
		total--
	}
	for _, id := range w.recent {
		if has(id) {
			total--
		}
	}
	total = max(total, 0)
	if total > 0 {
		w.markCold()
	}
	if total != w.foreign {
		w.foreign = total
		w.pool.notify()
	}
}
