// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package schedule

import (
	"cmp"
	"slices"
	"strings"
	"time"
)

const (
	// maxLag bounds the credit, in weighted seconds, of a client whose prompts wait for a particular worker.
	maxLag = 300
	// maxIdleClients bounds the clients whose usage is remembered while they have no waiting prompt.
	maxIdleClients = 4096
)

// Config selects the order of a Queue.
type Config struct {
	// IsFair makes clients take turns by start-time fair queueing. Otherwise Number alone decides.
	IsFair bool
	// Weights are the clients' shares. A client without a positive weight has weight 1.
	Weights map[string]float64
}

// Prompt is a waiting prompt. Its exported fields must not change while it is in a
// Queue or a Snapshot.
type Prompt struct {
	Client string
	// Demand is equal for prompts that the same workers can run.
	Demand string
	// Batch is the name under which SetHeld holds the prompt back, or "".
	Batch string
	// Number and then Sequence order the prompts. Sequence is unique.
	Number   float64
	Sequence uint64
	Work     Work
	// Entry is for the caller's use.
	Entry any

	// These are nil outside a Queue.
	demand *demand
	batch  *batch
	// charged is the price in seconds that Start charged and Settle has not corrected yet, or 0.
	charged float64
}

func comparePrompts(a, b *Prompt) int {
	return cmp.Or(cmp.Compare(a.Number, b.Number), cmp.Compare(a.Sequence, b.Sequence))
}

// Candidate is a worker that can run a prompt.
type Candidate struct {
	Worker string
	// Shared names the deployment or GPU that would compute the steps, if other workers
	// may use it too. Prompts with the same name share its time.
	Shared string
}

// candidateSet is an immutable list of candidates. Demands with equal lists share one.
type candidateSet struct {
	candidates []Candidate
	key        string
	id         int // below Queue.setCount, and unique among the sets in use
	generation uint64
	demands    int
}

type demand struct {
	set     *candidateSet // nil until SetCandidates
	prompts int
}

type batch struct {
	isHeld  bool
	prompts int
}

// lane holds one client's prompts, or all prompts if the order is not fair.
type lane struct {
	client  string
	weight  float64
	prompts []*Prompt
	sorted  int // length of the sorted prefix of prompts
	// finish is the virtual time at which the client's last started prompt ends.
	finish float64
}

// Queue holds the waiting prompts in order.
type Queue struct {
	config  Config
	times   *Times
	lanes   map[string]*lane // with waiting prompts
	idle    map[string]float64
	demands map[string]*demand
	batches map[string]*batch

	sets       map[string]*candidateSet // of the current generation
	setCount   int                      // ids that were ever in use
	freeIDs    []int
	generation uint64

	// clock is the virtual time. No prompt starts before it, so idle time earns no credit.
	clock float64
}

// NewQueue returns an empty queue that takes its estimates from times.
func NewQueue(config Config, times *Times) *Queue {
	return &Queue{
		config: config, times: times, lanes: map[string]*lane{}, idle: map[string]float64{},
		demands: map[string]*demand{}, batches: map[string]*batch{}, sets: map[string]*candidateSet{},
	}
}

func (q *Queue) laneKey(p *Prompt) string {
	if q.config.IsFair {
		return p.Client
	}
	return ""
}

func (q *Queue) weightOf(client string) float64 {
	if weight := q.config.Weights[client]; weight > 0 {
		return weight
	}
	return 1
}

// Add queues a prompt. It does nothing if the prompt is queued.
func (q *Queue) Add(p *Prompt) {
	if p.demand != nil {
		return
	}
	key := q.laneKey(p)
	l := q.lanes[key]
	if l == nil {
		l = &lane{client: key, weight: q.weightOf(key), finish: q.idle[key]}
		q.lanes[key] = l
		delete(q.idle, key)
	}
	if n := len(l.prompts); l.sorted == n && (n == 0 || comparePrompts(l.prompts[n-1], p) <= 0) {
		l.sorted++
	}
	l.prompts = append(l.prompts, p)
	p.demand, p.batch = getOrCreate(q.demands, p.Demand), getOrCreate(q.batches, p.Batch)
	p.demand.prompts++
	p.batch.prompts++
}

func getOrCreate[T any](m map[string]*T, key string) *T {
	v := m[key]
	if v == nil {
		v = new(T)
		m[key] = v
	}
	return v
}

// sort merges the prompts that were added out of order into the sorted prefix.
func (l *lane) sort() {
	if l.sorted == len(l.prompts) {
		return
	}
	added := slices.Clone(l.prompts[l.sorted:])
	slices.SortFunc(added, comparePrompts)
	end := l.sorted
	for i, p := range slices.Backward(added) {
		at, _ := slices.BinarySearchFunc(l.prompts[:end], p, comparePrompts)
		copy(l.prompts[at+i+1:], l.prompts[at:end])
		l.prompts[at+i], end = p, at
	}
	l.sorted = len(l.prompts)
}

// delete removes a prompt by moving the shorter side of the slice.
func (l *lane) delete(p *Prompt) {
	l.sort()
	i, _ := slices.BinarySearchFunc(l.prompts, p, comparePrompts)
	i += slices.Index(l.prompts[i:], p)
	if i < len(l.prompts)/2 {
		copy(l.prompts[1:], l.prompts[:i])
		l.prompts[0] = nil
		l.prompts = l.prompts[1:]
	} else {
		l.prompts = slices.Delete(l.prompts, i, i+1)
	}
	l.sorted--
}

// Remove deletes a prompt without charging its client. It does nothing if the prompt is not queued.
func (q *Queue) Remove(p *Prompt) {
	if p.demand == nil {
		return
	}
	l := q.lanes[q.laneKey(p)]
	if l.delete(p); len(l.prompts) == 0 {
		q.retireLane(l)
	}
	if p.demand.prompts--; p.demand.prompts == 0 {
		q.releaseSet(p.demand.set)
		delete(q.demands, p.Demand)
	}
	if p.batch.prompts--; p.batch.prompts == 0 && !p.batch.isHeld {
		delete(q.batches, p.Batch)
	}
	p.demand, p.batch = nil, nil
}

// retireLane deletes an empty lane. Its usage is remembered while other clients wait.
func (q *Queue) retireLane(l *lane) {
	delete(q.lanes, l.client)
	if len(q.lanes) == 0 || len(q.idle) >= maxIdleClients {
		clear(q.idle)
	}
	if len(q.lanes) > 0 && l.finish > q.clock {
		q.idle[l.client] = l.finish
	}
}

// Start removes a prompt and charges its expected duration to its client's share.
func (q *Queue) Start(p *Prompt) {
	if p.demand == nil {
		return
	}
	if q.config.IsFair {
		l := q.lanes[p.Client]
		start := max(l.finish, q.clock)
		p.charged = q.times.newPricer().price(p.Work)
		l.finish = start + p.charged/l.weight
		q.clock = max(q.clock, start-maxLag)
	}
	q.Remove(p)
}

// Settle corrects the charge of Start after Times.Finish, because the charge for a new kind of prompt is
// a guess. A run that was learned from costs the updated price. Any other run, such as a failed or
// cached one, costs the time that it took.
func (q *Queue) Settle(p *Prompt, r *Run, now time.Time) {
	if p.charged == 0 {
		return
	}
	price := max(now.Sub(r.began).Seconds(), minPrice)
	if r.isLearned {
		price = q.times.newPricer().price(p.Work)
	}
	correction := (price - p.charged) / q.weightOf(p.Client)
	p.charged = 0
	if l := q.lanes[p.Client]; l != nil {
		l.finish += correction
	} else if _, ok := q.idle[p.Client]; ok {
		q.idle[p.Client] += correction
	}
}

// SetHeld holds back or releases the prompts of a batch, including those that are added later.
func (q *Queue) SetHeld(name string, isHeld bool) {
	b := getOrCreate(q.batches, name)
	if b.isHeld = isHeld; !isHeld && b.prompts == 0 {
		delete(q.batches, name)
	}
}

// SetCandidates states which workers can run the prompts of a demand. The queue keeps
// the list while a prompt of the demand waits, and does not modify it.
func (q *Queue) SetCandidates(name string, candidates []Candidate) {
	d := q.demands[name]
	if d == nil {
		return
	}
	var key strings.Builder
	for _, c := range candidates {
		for _, part := range [...]string{c.Worker, "\x00", c.Shared, "\x00"} {
			key.WriteString(part)
		}
	}
	set := q.sets[key.String()]
	if set == nil {
		set = &candidateSet{candidates: slices.Clone(candidates), key: key.String(), generation: q.generation}
		if n := len(q.freeIDs); n > 0 {
			set.id, q.freeIDs = q.freeIDs[n-1], q.freeIDs[:n-1]
		} else {
			set.id, q.setCount = q.setCount, q.setCount+1
		}
		q.sets[set.key] = set
	}
	set.demands++
	q.releaseSet(d.set)
	d.set = set
}

func (q *Queue) releaseSet(set *candidateSet) {
	if set == nil {
		return
	}
	if set.demands--; set.demands == 0 {
		q.freeIDs = append(q.freeIDs, set.id)
		if set.generation == q.generation {
			delete(q.sets, set.key)
		}
	}
}

// InvalidateCandidates makes Decide ask again for the candidates of each demand that it reaches.
func (q *Queue) InvalidateCandidates() {
	q.generation++
	clear(q.sets)
}
