// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package runcore

import "slices"

// blamed checks that something was wrong with the culprit lately, and places the
// deployment without it.
func (w *world) underSuspicion(b Blame) {
	x := who(b.Node)
	lately := w.now - 60
	if w.frozen[coordinator] > lately {
		lately -= 125 // it reads what happened while it was frozen
	}
	if b.Why == "was restarted" || b.Why == stallReason { // whenever it was; a forward that hung has more time each time
		lately = 1
	}
	was := func(until int) bool { return until >= lately && until > 0 }
	wrong := was(w.dead[x]) || was(w.frozen[x]) || was(w.hung[x]) || was(w.cut[x][coordinator]) || was(w.cut[coordinator][x])
	if b.Peer != "" {
		wrong = was(w.cut[x][who(b.Peer)])
	}
	if !wrong && !(b.Alone && was(w.off)) {
		w.fail("%+v was well", b)
	}
	if !wrong || b.Alone && w.off > w.now {
		return // nobody else agrees
	}
	if b.Peer != "" {
		w.avoid[x][who(b.Peer)], w.avoid[who(b.Peer)][x] = w.now+200, w.now+200
	} else if b.Incarnation == w.incarnation(x) || w.dead[x] > w.now {
		w.avoid[x][coordinator] = w.now + 80
	}
	if int(b.Epoch) == len(w.plans)-1 && w.placed <= w.now { // not at every word
		w.placed = w.now + 40
		w.replace(5 + w.IntN(30))
	}
}

func (w *world) replace(after int) {
	w.plans = append(w.plans, nil)
	w.send(coordinator, coordinator, place{}, after)
}

func (w *world) place() {
	epoch := len(w.plans) - 1
	if len(w.plans[epoch]) > 0 { // the coordinator was restarted, the plan is the same
		for _, p := range w.plans[epoch] {
			w.step(p)
		}
		return
	}
	n := Plan{Epoch: uint64(epoch), Slots: 1 + w.IntN(2), Class: names[w.IntN(2)], Patience: 40}
	if w.loras = w.loras && w.IntN(8) > 0; w.loras { // another one may take its place
		n.Room = Needs{"lora": 1}
	}
	order := []int{0, 1, 2, 3, 4}
	w.Shuffle(nodes, func(i, j int) { order[i], order[j] = order[j], order[i] })
	cut := nodes
	if w.IntN(2) == 0 {
		cut = 1 + w.IntN(nodes-1)
	}
	for i, among := range [][]int{order[:cut], order[cut:]} {
		p := n
		if p.Pipeline, p.Takes, p.Every = i, w.IntN(9), w.IntN(9); i > 0 && w.IntN(2) == 0 {
			p.Class = names[w.IntN(2)]
		}
		p.OnDemand = len(w.plans[epoch]) > 0 && p.Class == n.Class && w.seed%3 > 0
		if p.Stages = w.stagesOf(among); len(p.Stages) > 0 {
			w.plans[epoch] = append(w.plans[epoch], p)
		}
	}
	if len(w.plans[epoch]) == 0 {
		w.step(NoPlan{Why: "no node can be used"})
		w.replace(20)
		return
	}
	if all := w.plans[epoch]; len(all) == 2 && all[0].Class != all[1].Class && w.IntN(2) == 0 {
		for i := range all { // one for each branch
			all[i].Branches, all[i].Class = 2, "a|b"
		}
	}
	for i, p := range w.plans[epoch] {
		if i == 0 {
			w.step(p)
		} else {
			w.send(coordinator, coordinator, loaded(p), w.IntN(30))
		}
	}
}

// stagesOf puts nodes into a pipeline.
func (w *world) stagesOf(among []int) (stages [][]Member) {
	for _, x := range among {
		m, k := Member{names[x], names[x], w.incarnation(x)}, len(stages)
		switch {
		case w.avoid[x][coordinator] > w.now || slices.ContainsFunc(stages, func(s []Member) bool {
			return slices.ContainsFunc(s, func(o Member) bool { return w.avoid[who(o.Node)][x] > w.now })
		}):
		case k > 0 && w.IntN(3) == 0:
			stages[k-1] = append(stages[k-1], m)
		case k < 3 && (k == 0 || w.IntN(8) > 0):
			stages = append(stages, []Member{m})
		}
	}
	if k := len(stages); k > 0 && k < 3 && w.IntN(3) == 0 { // another device of a node
		stages = append(stages, stages[k-1][:1])
	}
	return stages
}
