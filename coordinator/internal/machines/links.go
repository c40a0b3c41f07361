// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package machines

import (
	"cmp"
	"fmt"
	"math"
	"slices"

	pb "github.com/distorch/distorch/proto/distorch/v1"
	"github.com/distorch/distorch/store"
)

const (
	// maxMatrix is the largest number of machines for which every link is published.
	maxMatrix = 12
	// maxLinks bounds the published links. The members of one stage all send to each other.
	maxLinks = maxMatrix * (maxMatrix - 1)
	// minWaitShare is the part of a forward from which waiting for a link is reported.
	minWaitShare = 0.1
)

// linkSet holds links by the ids of their sender and receiver.
type linkSet struct {
	state *store.State
	links map[[2]string]*Link
	rates map[string]float64 // networkRate by node id
}

// buildLinks returns the links in use, or all links. Those that a plan waits for longest come first,
// and then the slowest.
func buildLinks(in Input, all bool) []Link {
	set := linkSet{in.State, map[[2]string]*Link{}, map[string]float64{}}
	for id := range in.State.Nodes {
		set.rates[id] = networkRate(in.State, id)
	}
	if all {
		for from := range in.State.Nodes {
			for to := range in.State.Nodes {
				set.get(from, to)
			}
		}
	}
	for _, d := range in.Deployments {
		set.addPlan(d.GetSpec().GetName(), d.GetPlan())
	}
	links := make([]Link, 0, len(set.links))
	for _, l := range set.links {
		links = append(links, *l)
	}
	slices.SortFunc(links, func(a, b Link) int {
		return cmp.Or(cmp.Compare(b.longestWait().Share, a.longestWait().Share), cmp.Compare(a.Rate, b.Rate), cmp.Compare(a.From, b.From), cmp.Compare(a.To, b.To))
	})
	return links
}

// get returns a link, which it adds if necessary. It returns nil unless from and to are two
// registered nodes.
func (s linkSet) get(from, to string) *Link {
	key, sender, receiver := [2]string{from, to}, s.state.Nodes[from].Value, s.state.Nodes[to].Value
	if l := s.links[key]; l != nil || from == to || sender == nil || receiver == nil {
		return l
	}
	a, b := s.state.Links[from].Value, s.state.Links[to].Value
	l := &Link{
		From: sender.GetName(), To: receiver.GetName(), Deployments: []string{}, Waits: []Wait{},
		Rate: min(s.rates[from], s.rates[to]), Latency: max(a.GetLatency().AsDuration(), b.GetLatency().AsDuration()).Seconds(),
	}
	if p := cmp.Or(peerLink(a, to), peerLink(b, from)); p != nil {
		l.Rate, l.Latency, l.Measured = p.GetBytesPerSecond(), p.GetRoundTrip().AsDuration().Seconds()/2, true
	}
	s.links[key] = l
	return l
}

// networkRate returns the bytes per second of a node's fastest link, or 0 if none was measured. The
// first node of a cluster has measured only its own address, so the others' measurements count.
func networkRate(st *store.State, id string) (rate float64) {
	if own := st.Links[id].Value; len(own.GetPeers()) > 0 {
		return own.GetNicBytesPerSecond()
	}
	for _, e := range st.Links {
		rate = max(rate, peerLink(e.Value, id).GetBytesPerSecond())
	}
	return rate
}

func peerLink(r *pb.LinkRecord, peer string) *pb.PeerLink {
	for _, p := range r.GetPeers() {
		if p.GetNode() == peer {
			return p
		}
	}
	return nil
}

// addPlan marks the links between consecutive stages, between the members of a stage, and from
// donors of RAM.
func (s linkSet) addPlan(name string, p *pb.Plan) {
	forward := p.GetForecast().GetForwardSeconds()
	// use marks links, and charges the waiting time to the slowest of them.
	use := func(seconds float64, links ...*Link) {
		links = slices.DeleteFunc(links, func(l *Link) bool { return l == nil })
		for _, l := range links {
			if !slices.Contains(l.Deployments, name) {
				l.Deployments = append(l.Deployments, name)
			}
		}
		if len(links) > 0 && forward > 0 && seconds >= minWaitShare*forward {
			slowest := slices.MinFunc(links, func(a, b *Link) int { return cmp.Compare(a.Rate, b.Rate) })
			slowest.Waits = append(slowest.Waits, Wait{name, math.Round(100*min(seconds/forward, 1)) / 100})
		}
	}
	stages := p.GetStages()
	for i, stage := range stages {
		if i+1 < len(stages) && stages[i+1].GetPipeline() == stage.GetPipeline() {
			use(stage.GetForecast().GetHopSeconds(), s.get(stage.GetNode(), stages[i+1].GetNode()))
		}
		var exchange []*Link
		for _, a := range stage.GetMembers() {
			for _, b := range stage.GetMembers() {
				exchange = append(exchange, s.get(a.GetNode(), b.GetNode()))
			}
		}
		use(exchangeWait(stage), exchange...)
	}
	for _, seat := range store.Seats(p) {
		var donors []*Link
		for _, t := range seat.GetTiers() {
			if t.GetKind() == pb.BlockTier_REMOTE {
				donors = append(donors, s.get(t.GetNode(), seat.GetNode()))
			}
		}
		use(seat.GetForecast().GetStallSeconds(), donors...)
	}
}

// exchangeWait returns the seconds of a stage in which even its busiest member waits for the others'
// data. It is 0 if the plan has no forecast of the members' computing.
func exchangeWait(s *pb.Stage) float64 {
	busy := 0.0
	for _, m := range s.GetMembers() {
		busy = max(busy, m.GetBusySeconds())
	}
	if busy == 0 {
		return 0
	}
	return s.GetForecast().GetComputeSeconds() - busy
}

func (l Link) longestWait() (longest Wait) {
	for _, w := range l.Waits {
		if w.Share > longest.Share {
			longest = w
		}
	}
	return longest
}

// summariseLinks returns one sentence about the result of buildLinks.
func summariseLinks(links []Link) string {
	if !slices.ContainsFunc(links, func(l Link) bool { return len(l.Deployments) > 0 }) {
		return "No model sends data between machines."
	}
	if w := links[0].longestWait(); w.Share > 0 {
		return fmt.Sprintf("%s waits for the link from %s to %s: %.0f %% of each model call, by its forecast.", w.Deployment, links[0].From, links[0].To, 100*w.Share)
	}
	return "No model waits noticeably for the network."
}
