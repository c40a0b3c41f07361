// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package reconcile

import (
	"fmt"
	"slices"
	"strings"

	"github.com/distorch/distorch/model/graph/shares"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
	"github.com/distorch/distorch/placement/report"
)

// maxMemoryRetries limits, for each weight form, how often a search is repeated because its plan needs more
// memory than estimated.
const maxMemoryRetries = 8

// placeWithinMemory places a deployment and fills in its plan. Package placement estimates a
// stage's memory from its parts. If the exact figure does not fit, the search is repeated with less
// memory.
func (w *reconciler) placeWithinMemory(out *Plan, in *inputs) (*placement.Plan, placement.Problem, error) {
	var over *shortage
	for range maxMemoryRetries * len(in.forms()) {
		best, problem, form, err := w.placeWithFallback(in)
		if err != nil {
			return nil, problem, err
		}
		if err := w.fillPlan(out, in, best, form == formStored); err != nil {
			return nil, problem, fmt.Errorf("%s: %w", label(in.spec), err)
		}
		if !in.layersOnly && w.mayDeadlock(out, in) {
			in.layersOnly = true
			return w.placeWithinMemory(out, in)
		}
		if over = w.checkMemory(out, in, best, form); over == nil {
			out.Speedup = w.speedupOf(in, best)
			w.compareWithComfyUI(out, in)
			return best, problem, nil
		}
		if in.spec.isManual() {
			break
		}
	}
	out.Stages = nil
	return nil, placement.Problem{}, &placement.StageTooLargeError{Label: label(in.spec), Stage: over.stage}
}

// speedupOf compares a placement with the best single node. It returns nil for a trial.
func (w *reconciler) speedupOf(in *inputs, best *placement.Plan) *planner.Speedup {
	if in.isTrial {
		return nil
	}
	s := planner.SpeedupOf(best, func() (problems []placement.Problem) {
		for _, form := range in.forms() {
			problems = append(problems, w.placementProblem(in, form))
		}
		return problems
	})
	return &s
}

// shortage identifies a stage that needs more memory than is available.
type shortage struct{ stage placement.Stage }

// checkMemory compares a plan with the available memory and withholds the shortfall from the next
// attempt. It returns nil if the plan fits.
func (w *reconciler) checkMemory(p *Plan, in *inputs, best *placement.Plan, form int) (short *shortage) {
	assignments, placed := p.assignments(), placedAssignments(best)
	for i := range assignments {
		s, of := &assignments[i], placed[i]
		n := w.node[s.Node]
		if of.Ring > 0 && !of.FitsWholeBlocks {
			in.withheld[form].ram[n.ID] += uint64(largestBlock(in.table))
			short = &shortage{of}
		}
		for k := range n.Devices {
			d := &n.Devices[k]
			if s.isDeviceOfOtherMember(d.Name) { // That member's assignment checks this device.
				continue
			}
			need := w.usedByPlans(n.ID, p).devices[d.Name]
			if d.Name == s.Device {
				need += w.partnerWindowBytes(in, &placed[i])
			}
			has := saturatingSub(n.memory(d), w.usedByOthers(n.ID, in).devices[d.Name], in.spec.Reserve)
			if need <= has || need == 0 {
				continue
			}
			over := need - has
			if slices.Contains(s.devices(), d.Name) { // also withhold the unused margin, so that the stage must shrink
				over += saturatingSub(uint64(placed[i].Available), uint64(in.counted[i]))
			}
			in.withheld[form].devices[[2]string{n.ID, d.Name}] += over
			of.Device, of.Peak, of.Available = d.Name, bytesIn(need), bytesIn(has)
			short = &shortage{of}
		}
	}
	for _, id := range p.nodes() {
		if s := w.checkHostMemory(p, in, best, form, id); s != nil {
			short = s
		}
	}
	return short
}

// checkHostMemory is checkMemory for a node's RAM.
func (w *reconciler) checkHostMemory(p *Plan, in *inputs, best *placement.Plan, form int, id string) *shortage {
	n := w.node[id]
	use := w.usedByPlans(id, p)
	if p.ByTurns {
		use.host += use.idleRAM
	}
	taken := w.usedByOthers(id, in)
	has := saturatingSub(n.hostMemory(), taken.host)
	if use.host <= has {
		return nil
	}
	over := use.host - has
	of := best.Stages[0]
	for i, s := range p.assignments() {
		if s.Node == id {
			of = placedAssignments(best)[i]
		}
	}
	of.Node, of.Name, of.Device = placement.NodeID(id), n.Name, "RAM"
	of.Peak, of.Available = bytesIn(use.host), bytesIn(has)
	switch {
	case use.lent > 0:
		in.withheld[form].lend[id] += saturatingSub(saturatingSub(min(n.Donate, has), taken.lent, in.withheld[form].lend[id]), saturatingSub(use.lent, over))
	case use.ram > 0 && p.Stages[0].isSharded():
		in.withheld[form].ram[id] += saturatingSub(saturatingSub(has, in.withheld[form].ram[id]), saturatingSub(use.ram+in.shardWindowBytes(&p.Stages[0], id), over))
	case use.ram > 0:
		in.withheld[form].ram[id] += saturatingSub(saturatingSub(has, uint64(in.table.host), in.withheld[form].ram[id]), saturatingSub(use.ram, over))
	default:
		in.withheld[form].devices[[2]string{id, n.deviceInRAM(p)}] += over
	}
	return &shortage{of}
}

// deviceInRAM returns the device on which a plan computes in the node's RAM. The default is the CPU.
func (n *Node) deviceInRAM(p *Plan) string {
	for _, s := range p.assignments() {
		if s.Node == n.ID && n.bytesInRAM(s.Device, 1) > 0 {
			return s.Device
		}
	}
	return cpu
}

// nodes returns the ids of the nodes that hold a plan's stages and tiers.
func (p *Plan) nodes() []string {
	var out []string
	add := func(id string) {
		if id != "" && !slices.Contains(out, id) {
			out = append(out, id)
		}
	}
	for _, s := range p.assignments() {
		add(s.Node)
		for _, t := range s.Tiers {
			add(t.Node)
		}
	}
	return out
}

func largestBlock(t *costTable) placement.Bytes {
	var largest placement.Bytes
	for _, r := range t.packed.Runs {
		largest = max(largest, r.Block.Weights)
	}
	return largest
}

// fillPlan converts a placement to the plan that agents execute.
func (w *reconciler) fillPlan(out *Plan, in *inputs, best *placement.Plan, isStored bool) error {
	out.Stages, out.Unused, out.IfLost, out.Notes = nil, nil, nil, nil
	in.counted = nil
	savedSeconds, load := 0.0, 0.0
	for i := range best.Stages {
		s, err := w.fillStage(out, in, &best.Stages[i], isStored)
		if err != nil {
			return err
		}
		savedSeconds += s
		load = max(load, w.remainingLoad(in, &out.Stages[i]))
		for k := 1; k < len(out.Stages[i].Members); k++ {
			assignment := out.Stages[i].memberAssignment(k)
			load = max(load, w.remainingLoad(in, &assignment))
			out.Stages[i].Members[k].Forecast = assignment.Forecast
		}
	}
	load = max(load, w.uploadSeconds(out, in.weightFiles()))
	if best.LoadSeconds == 0 {
		load = 0 // a read rate is unknown
	}
	out.Forecast = report.NewForecast(best)
	out.Forecast.Load = load
	out.Shared = best.SeqParallelText()
	for _, u := range best.Unused {
		if w.isDonor(out, string(u.Node)) {
			continue
		}
		out.Unused = append(out.Unused, Unused{Node: u.Name, ID: string(u.Node), Reason: u.Reason.String()})
	}
	w.correctLossOfOnlyCopy(in, best.IfLost)
	for _, l := range best.IfLost {
		out.IfLost = append(out.IfLost, Loss{Node: l.Name, ID: string(l.Node), Consequence: l.String()})
	}
	out.Certificate = Certificate{Optimal: best.Certificate.Optimal, LowerBound: best.Certificate.LowerBound, Gap: best.Certificate.Gap}
	out.applyCompressionGain(savedSeconds)
	w.setAlternation(out, in)
	out.Numerics = describeNumerics(out)
	w.setContents(out, in)
	notInvariant := w.notInvariantNote(in)
	out.Notes = slices.Concat(w.planNotes(out), w.kernelNotes(in), notInvariant, in.spec.recordedNotes(), in.part.notes())
	if why := w.noGroupReason(out, in); why != "" && len(notInvariant) == 0 {
		out.Notes = append(out.Notes, why)
	}
	if note := best.UnusedStateNote(); note != "" {
		out.Notes = append(out.Notes, note)
	}
	if why := best.Int8KVNote(); in.spec.KV != "" && why != "" {
		out.Notes = append(out.Notes, why)
	}
	return nil
}

// setContents records which contents of the model's and the LoRAs' files a plan reads.
func (w *reconciler) setContents(out *Plan, in *inputs) {
	if out.Recorded = w.recordedWithContents(out, in); len(in.files) > 0 {
		out.Content = w.plannedContent(out, in.files[0])
	}
	for i := range out.LoRAs {
		out.LoRAs[i].Content = ""
		for _, f := range in.files[1:] {
			if f.id == out.LoRAs[i].ID {
				out.LoRAs[i].Content = f.content
			}
		}
	}
}

// isDonor reports whether a node keeps blocks of a plan in its RAM for another node.
func (w *reconciler) isDonor(p *Plan, node string) bool {
	for _, s := range p.assignments() {
		if slices.ContainsFunc(s.Tiers, func(t Tier) bool { return t.Node == node }) {
			return true
		}
	}
	return false
}

// planNotes returns the notes on details of a plan that users might overlook.
func (w *reconciler) planNotes(p *Plan) (notes []string) {
	if m := w.model[p.Model]; p.Recorded == nil && m.Note != "" {
		notes = append(notes, m.Note)
	}
	notes = append(notes, w.downloadNote(p)...)
	simulated := 0
	for i := range p.Stages {
		if d := w.node[p.Stages[i].Node].device(p.Stages[i].Device); d != nil && d.Simulated {
			simulated++
		}
	}
	if simulated > 0 {
		notes = append(notes, fmt.Sprintf("%d of %d stages run on simulated devices, whose memory and speeds are made up", simulated, len(p.Stages)))
	}
	for _, s := range p.assignments() {
		for _, t := range s.Tiers {
			if !t.Compressed {
				continue
			}
			if note := fmt.Sprintf("blocks %d-%d are transferred from node %s with lossless compression", t.First, t.First+t.Blocks-1, t.Name); !slices.Contains(notes, note) {
				notes = append(notes, note)
			}
		}
	}
	return notes
}

// fillStage appends a stage to a plan. It returns the seconds per forward that compression saves, which
// placement does not count.
func (w *reconciler) fillStage(out *Plan, in *inputs, s *placement.Stage, isStored bool) (savedSeconds float64, err error) {
	if len(s.Assignments) > 0 {
		return w.fillIsland(out, in, s, isStored)
	}
	stage, savedSeconds, err := w.fillAssignment(out, in, s, isStored, nil)
	if err != nil {
		return 0, err
	}
	for k, m := range s.Members {
		var lean shares.MinorStreams
		if m.OmittedWeights > 0 {
			lean = in.table.group.lean
		}
		assignment := stage
		if k > 0 {
			placed := placedAssignment(s, k)
			if assignment, _, err = w.fillAssignment(out, in, &placed, isStored, lean.Needed); err != nil {
				return 0, err
			}
			s.Members[k].Peak = placed.Peak
		}
		stage.Members = append(stage.Members, Member{assignment.Seat, m.Share, s.HeadFraction(k), lean.Streams, in.class(w.node[assignment.Node].device(assignment.Device)), m.Compute})
		stage.Split, stage.Exchange, stage.HeadGroups, stage.KV = string(s.Split), string(s.Exchange), s.HeadGroups(), s.KV
	}
	if len(stage.Members) > 0 {
		own := in.class(w.node[stage.Node].device(stage.Device))
		shared := w.sharedClass(in, stage.Members)
		if stage.isSharded() {
			shared = placement.ShardClass(shared, len(stage.Members))
		}
		stage.Class = strings.Replace(stage.Class, own, shared, 1)
		if s.KV != "" {
			stage.Class += placement.ClassKV8
		}
	}
	stage.shareDiskRate()
	stage.countPooledWeightsOnce()
	w.keepIdleWeightsInRAM(out, in, &stage)
	out.Stages = append(out.Stages, stage)
	return savedSeconds, nil
}

// fillAssignment returns one device's part of a stage, with all weights or only the needed ones.
func (w *reconciler) fillAssignment(out *Plan, in *inputs, s *placement.Stage, isStored bool, needed []map[string]bool) (stage Stage, savedSeconds float64, err error) {
	n := w.node[string(s.Node)]
	d := n.device(s.Device)
	stage = Stage{
		Seat:     Seat{Node: n.ID, Name: s.Name, Device: s.Device, Address: n.Address, Incarnation: n.Incarnation, Stored: isStored, Slots: s.Slots, Ring: s.Ring},
		Pipeline: s.Pipeline, First: s.First, Blocks: s.Blocks, Head: s.Head, Tail: s.Tail,
		Storage: in.spec.Storage, Compute: in.spec.Compute, Class: in.class(d), Ranks: ranksOf(s),
	}
	stage.Kernels = in.kernelsOf(d).String()
	stage.Sums = in.usesPartialSums(stage.Ranks)
	stage.Class = tensorClass(stage.Class, len(stage.Ranks), stage.Sums)
	if in.spec.Compute != "" {
		stage.Class += ClassInt8
	}
	if in.spec.Storage != "" {
		stage.Class += ClassFP8
	}
	stage.Class += in.classSuffix
	for _, r := range s.Offloaded {
		t := Tier{First: r.First, Blocks: r.Blocks, Kind: r.Kind}
		switch r.Kind {
		case placement.TierDonor:
			t.Device = r.Where
		case placement.TierRemote:
			o := w.nodeByLabel(r.Where)
			if o == nil {
				return stage, 0, fmt.Errorf("blocks %d-%d would be offloaded to node %s, which has left the cluster", r.First, r.First+r.Blocks-1, r.Where)
			}
			t.Node, t.Name, t.Address, t.Incarnation = o.ID, o.Name, o.Address, o.Incarnation
		}
		stage.Tiers = append(stage.Tiers, t)
	}
	shape := StageShape{
		First: s.First, Blocks: s.Blocks, Head: s.Head, Tail: s.Tail, Stored: isStored, Slots: s.Slots, InFlight: out.Workload.InFlight,
		Tiers: stage.Tiers, Ring: s.Ring, Storage: in.spec.Storage, Compute: in.spec.Compute, Own: d.needsCopies(), Needed: needed,
		Kernels: in.kernelsOf(d), Products: in.model.Products,
		Panels: (len(stage.Ranks) > 0 || s.Exchange == placement.ExchangeShards) && strings.HasPrefix(stage.Class, nativeClassPrefix),
	}
	var more exchangeMemory
	if more, shape.shard, err = in.memberMemory(s, d); err != nil {
		return stage, 0, err
	}
	f, err := StageFootprint(in.table.program, in.model.Stored, shape)
	file := f.loadBytes()
	if len(s.Assignments) > 0 {
		f, err = in.fillRank(&stage, shape, s.Assignments)
		file = f.loadBytes()
	} else if len(stage.Ranks) > 0 {
		f, err = in.fillRanks(&stage, shape, d.Overhead)
	}
	if err != nil {
		return stage, 0, err
	}
	for i := range stage.Tiers {
		stage.Tiers[i].Bytes = uint64(f.Tiers[i])
	}
	takes, host := f.Peak(), f.HostPeak()
	if len(s.Members) > 0 {
		if s.KV != "" && d.needsCopies() {
			host += more.int8KV
		} else if s.KV != "" {
			takes += more.int8KV
		}
		if takes += more.device; d.needsCopies() {
			host += more.ram
		}
	}
	peak := uint64(takes)
	in.counted = append(in.counted, s.Peak)
	// placement assumes the largest buffers for every stage. Use this stage's exact size.
	s.Peak = min(s.Peak, placement.Bytes(takes))
	if d.isDiscrete() {
		peak += d.Overhead // the engine's overhead is in the GPU's memory
	}
	stage.Forecast = StageForecast{
		Compute: s.Compute, Expand: s.DequantiseSeconds, Hop: s.Hop, Load: s.Load, PeakBytes: peak, HostPeakBytes: uint64(host), KeptBytes: uint64(f.Kept),
		Stream: s.Stream, Stall: s.Stall, LoadBytes: file,
		Correction: in.correction(d), Calibration: d.Calibration,
	}
	w.forecastIdleStage(out, in, &stage, &f, more.idleBytes(d, s.KV))
	if d.isDiscrete() {
		stage.Forecast.RAMCopyBytes = uint64(f.HostIdle(true))
	}
	forecast := stage.Forecast
	savedSeconds = w.compressRemoteTiers(&stage, dominantDType(&stage, in, out.DType))
	if len(s.Members) > 0 { // a group waits for its slowest member, so one member's saving does not count
		stage.Forecast, savedSeconds = forecast, 0
	}
	return stage, savedSeconds, nil
}

// nodeByLabel returns the node with a label, which is its name or, without a name, its id.
func (w *reconciler) nodeByLabel(label string) *Node {
	for i := range w.nodes {
		if n := &w.nodes[i]; n.Name == label || n.Name == "" && n.ID == label {
			return n
		}
	}
	return nil
}
