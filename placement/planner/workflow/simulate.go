// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package workflow

import (
	"maps"
	"slices"

	"github.com/distorch/distorch/placement"
)

// The queue that a forecast simulates.
const (
	queueClients = 2
	queueImages  = 8
	maxCalls     = 50 // more calls of a part are simulated as so many longer ones
)

// Forecast returns the times of a layout. options has the placement of each of the problem's parts.
func (p Problem) Forecast(options []Option) Layout {
	l := Layout{options: options}
	for i, o := range options {
		calls := float64(p.Parts[i].Calls)
		l.add(p.Parts[i].Role, o.Devices(), calls*o.Call)
		l.TransferSeconds += calls * o.Transfer
		l.moveSeconds += o.Move
	}
	s := &simulation{Problem: p, options: options}
	for _, o := range options {
		s.evicted, s.copied = append(s.evicted, make([]placement.Bytes, len(o.Uses))), append(s.copied, make([]placement.Bytes, len(o.Uses)))
	}
	s.run(1, 1) // loads the parts for the first time
	_, l.LoadSeconds = s.run(1, 1)
	l.ImageSeconds += l.LoadSeconds
	total, _ := s.run(queueClients, queueImages)
	l.QueueImageSeconds = total / queueImages
	return l
}

// simulation is a discrete-event simulation of clients that share the model cache. A device serves calls in the order
// of their arrival. A part is not evicted during a run, which consists of all its calls for one image.
type simulation struct {
	Problem
	options []Option
	loaded  []int // parts, the most recently used first; some of their weights may be evicted
	// For each part and each of its uses: the bytes of weights that have left the device, and those that RAM holds.
	evicted, copied [][]placement.Bytes
}

// client is a ComfyUI.
type client struct {
	at        float64 // the time of its next event
	part      int     // len(Parts): it has no more images to make
	callsLeft int
	isRunning bool
	isWaiting bool // for the end of another client's run
}

// run returns the time in which the clients make a number of images, and the sum of all loading times.
func (s *simulation) run(count, images int) (total, loading float64) {
	clients := make([]client, count)
	ready, free := make([]float64, len(s.Parts)), map[Device]float64{} // when a part is loaded, and a device is idle
	for images -= count; ; {
		c := s.next(clients)
		if c == nil {
			return total, loading
		}
		calls := min(s.Parts[c.part].Calls, maxCalls)
		switch {
		case !c.isRunning:
			seconds, isLoaded := s.load(c.part, clients)
			if c.isWaiting = !isLoaded; isLoaded {
				ready[c.part], loading = max(ready[c.part], c.at+seconds), loading+seconds
				c.at, c.callsLeft, c.isRunning = ready[c.part], calls, true
			}
		case c.callsLeft > 0:
			o, scale := s.options[c.part], float64(s.Parts[c.part].Calls)/float64(calls)
			for _, u := range o.Uses {
				c.at = max(c.at, free[u.Device])
			}
			for _, u := range o.Uses {
				free[u.Device] = c.at + scale*o.Busy
			}
			c.at, c.callsLeft = c.at+scale*o.Call, c.callsLeft-1
		default:
			total, c.isRunning = max(total, c.at), false
			if c.part++; c.part == len(s.Parts) && images > 0 {
				c.part, images = 0, images-1
			}
			wakeWaiting(clients, c.at)
		}
	}
}

// wakeWaiting lets the waiting clients try again, ahead of the client whose run has ended at the given time.
func wakeWaiting(clients []client, at float64) {
	slices.SortStableFunc(clients, func(a, b client) int {
		rank := map[bool]int{true: 0, false: 1}
		return rank[a.isWaiting] - rank[b.isWaiting]
	})
	for i := range clients {
		if c := &clients[i]; c.isWaiting {
			c.at, c.isWaiting = at, false
		}
	}
}

// next returns the client with the earliest event, or nil at the end.
func (s *simulation) next(clients []client) (first *client) {
	for i := range clients {
		if c := &clients[i]; c.part < len(s.Parts) && !c.isWaiting && (first == nil || c.at < first.at) {
			first = c
		}
	}
	return first
}

// load makes a part the most recently used one, and evicts from the least recently used parts until it
// fits. It returns the loading time, or false if it would have to evict a running part.
func (s *simulation) load(part int, clients []client) (seconds float64, ok bool) {
	kept := []int{part}
	for _, c := range clients {
		if c.isRunning && !slices.Contains(kept, c.part) {
			if kept = append(kept, c.part); !s.fitTogether(kept) {
				return 0, false
			}
		}
	}
	seconds = s.reloadSeconds(part)
	clear(s.evicted[part])
	free := freeMemory{maps.Clone(s.Memory), maps.Clone(s.RAM)}
	for _, running := range kept {
		free.take(s.options[running].Uses)
	}
	for _, idle := range s.loaded {
		if !slices.Contains(kept, idle) && s.shrink(idle, free) {
			kept = append(kept, idle)
		}
	}
	s.loaded = kept
	s.copyToRAM(free.ram)
	return seconds, true
}

// freeMemory is the memory that the parts kept so far leave, by device and by node.
type freeMemory struct {
	devices map[Device]placement.Bytes
	ram     map[string]placement.Bytes
}

func (f freeMemory) take(uses []Use) {
	for _, u := range uses {
		f.devices[u.Device] -= u.Peak
		f.ram[u.Node] -= u.RAM
	}
}

// shrink fits an idle part into the free memory, and takes that memory. The part releases its working memory, and only
// the weights that still do not fit are evicted. It returns false if the part must be unloaded instead.
func (s *simulation) shrink(part int, free freeMemory) bool {
	o := s.options[part]
	if slices.ContainsFunc(o.Uses, func(u Use) bool {
		isAlone := free.devices[u.Device] == s.Memory[u.Device]
		return u.RAM > 0 && u.RAM > free.ram[u.Node] && free.ram[u.Node] < s.RAM[u.Node] || o.FromRAM == 0 && u.Peak > free.devices[u.Device] && !isAlone
	}) {
		return false
	}
	uses := slices.Clone(o.Uses)
	for i := range uses {
		if u := &uses[i]; o.FromRAM > 0 {
			u.Peak = max(0, min(u.RAMCopy-s.evicted[part][i], free.devices[u.Device]))
			s.evicted[part][i] = u.RAMCopy - u.Peak
		}
	}
	free.take(uses)
	return true
}

// copyToRAM gives the evicted weights a copy in the free RAM of their nodes. A copy stays when its weights return.
func (s *simulation) copyToRAM(free map[string]placement.Bytes) {
	for part, o := range s.options {
		if !slices.Contains(s.loaded, part) {
			clear(s.copied[part])
		}
		for i, u := range o.Uses {
			s.copied[part][i] = max(0, min(s.copied[part][i], free[u.Node]))
			free[u.Node] -= s.copied[part][i]
		}
	}
	for _, part := range s.loaded {
		for i, u := range s.options[part].Uses {
			more := max(0, min(s.evicted[part][i]-s.copied[part][i], free[u.Node]))
			s.copied[part][i], free[u.Node] = s.copied[part][i]+more, free[u.Node]-more
		}
	}
}

// fitTogether reports whether the last of the parts fits beside the others.
func (s *simulation) fitTogether(parts []int) bool {
	memory, ram := map[Device]placement.Bytes{}, map[string]placement.Bytes{}
	last := len(parts) - 1
	for _, part := range parts[:last] {
		for _, u := range s.options[part].Uses {
			memory[u.Device] += u.Peak
			ram[u.Node] += u.RAM
		}
	}
	return !slices.ContainsFunc(s.options[parts[last]].Uses, func(u Use) bool {
		return memory[u.Device] > 0 && memory[u.Device]+u.Peak > s.Memory[u.Device] || ram[u.Node] > 0 && u.RAM > 0 && ram[u.Node]+u.RAM > s.RAM[u.Node]
	})
}

// reloadSeconds returns the time to bring back a part's evicted weights. Those without a copy in RAM come from disk.
func (s *simulation) reloadSeconds(part int) (seconds float64) {
	o := s.options[part]
	if !slices.Contains(s.loaded, part) {
		return max(o.FromDisk, o.FromRAM)
	}
	for i, u := range o.Uses {
		if evicted := s.evicted[part][i]; evicted > 0 {
			copied := min(evicted, s.copied[part][i])
			fromDisk := max(o.FromDisk/float64(u.RAMCopy+u.RAM), o.FromRAM/float64(u.RAMCopy)) // per byte
			seconds = max(seconds, float64(copied)*o.FromRAM/float64(u.RAMCopy)+float64(evicted-copied)*fromDisk)
		}
	}
	return seconds
}
