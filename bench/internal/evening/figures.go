// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"fmt"
	"time"
)

// describe returns a scene's measurements. A sum has the first PC's part, and then the second's.
func (s *sceneResult) describe() string {
	den, attic := s.pcs[0], s.pcs[1]
	return fmt.Sprintf("first step after %.1f s; GPU %.1f + %.1f s; read %.1f + %.1f GB; sent %.1f GB; CPU %.1f s; RAM %.1f GB",
		s.FirstStep.Sub(s.Begin).Seconds(), den.compute, attic.compute, den.read/1e9, max(0, attic.read-s.sent)/1e9, s.sent/1e9, s.cpuSeconds(), s.peakRAM/1e9)
}

func (s *sceneResult) describeCPU() string {
	den, attic := s.pcs[0], s.pcs[1]
	return fmt.Sprintf("CPU s: ComfyUI %.1f, its child %.1f, coordinator %.1f, agents %.1f + %.1f, workers %.1f + %.1f, other programs %.1f; GPU transfers %.1f + %.1f s",
		s.comfyUI, s.child, s.coordinator, den.agent, attic.agent, den.worker, attic.worker, max(0, s.machine-s.cpuSeconds()), den.transfer, attic.transfer)
}

// reportFigures reports each figure whose scenes have run.
func (b *eveningBench) reportFigures(one, two eveningResult) {
	for _, s := range b.model.scenes() {
		alone, both := one.scenes[s.name], two.scenes[s.name]
		if alone == nil || both == nil {
			continue
		}
		b.Ratio(s.title+": two PCs ÷ one", both.Seconds()/alone.Seconds(), "%.1f s and %.1f s; %s", both.Seconds(), alone.Seconds(), both.describe())
	}
	if warm := one.scenes["warm"]; warm != nil {
		transfers := max(0, b.bytes-eveningGPUBytes) / eveningBusRate
		b.Note("a warm prompt takes %.2f s on one PC, with %.2f s of GPU work, %.2f s of unavoidable transfers and %.2f s of serial work",
			warm.Seconds(), warm.gpuSeconds(), transfers, warm.SerialSeconds())
	}
	b.reportCopy(two)
	b.reportCPUTimes(two)
}

// reportCPUTimes reports the CPU time of the agent that receives a copy, and that of ComfyUI in a step of SDXL.
func (b *eveningBench) reportCPUTimes(two eveningResult) {
	if !two.copied.at.IsZero() {
		used := two.copied.used
		b.Note("the receiver of the copy takes %.2f s of CPU time per GB", used.pcs[1].agent/(used.sent/1e9))
	}
	for _, scene := range []string{"warm", "patched"} {
		if s := two.scenes[scene]; s != nil && b.model.isCheckpoint() {
			b.Note("%s: ComfyUI takes %.1f ms of CPU time per step", scene, 1000*s.comfyUI/float64(b.model.steps))
		}
	}
}

func (b *eveningBench) reportCopy(two eveningResult) {
	const name = "first use to complete copy ÷ the link's time"
	first, ideal := two.scenes["first"], b.bytes*8/eveningLink
	switch {
	case first == nil:
	case two.isFetched:
		b.Row(name, "never", "", "the link was idle, so the benchmark ran `models fetch`")
	case two.copied.at.IsZero():
		b.Note("the scenes ended before the second PC had the model")
	default:
		used := first.FirstSampler
		if b.model.isCheckpoint() { // its text encoder runs first
			used = first.Begin
		}
		took := two.copied.at.Sub(used).Seconds()
		b.Ratio(name, took/ideal, "%.1f s for %.1f GB; %.1f GB were sent until then", took, b.bytes/1e9, two.copied.used.sent/1e9)
	}
}

// reportRun reports the benchmark's own needs, and the load of other programs, which distorts its figures.
func (b *eveningBench) reportRun(took time.Duration, results []eveningResult) {
	var elapsed, own, machine, peakRAM float64
	for _, r := range results {
		for _, s := range r.scenes {
			elapsed, own, machine, peakRAM = elapsed+s.Seconds(), own+s.cpuSeconds(), machine+s.machine, max(peakRAM, s.peakRAM)
		}
	}
	if elapsed > 0 {
		b.Note("this benchmark took %.1f minutes and at most %.1f GB of RAM; its scenes used %.2f cores, and other programs %.2f",
			took.Minutes(), peakRAM/1e9, own/elapsed, max(0, machine-own)/elapsed)
	}
}
