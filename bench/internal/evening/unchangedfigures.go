// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package evening

import (
	"errors"
	"fmt"
	"slices"

	"github.com/distorch/distorch/bench/internal/comfyui"
	"github.com/distorch/distorch/bench/internal/harness"
)

// seconds returns the time from the first press of Run to the end of the last prompt.
func (r *unchangedResult) seconds() float64 {
	return r.presses[len(r.presses)-1].End.Sub(r.presses[0].Begin).Seconds()
}

// listWaits returns the seconds for each prompt, since its press of Run or the end of the prompt before it in the queue.
func listWaits(presses ...comfyui.Timeline) (waits []float64) {
	for _, press := range presses {
		since := press.Begin
		for _, end := range press.Ends {
			waits, since = append(waits, end.Sub(since).Seconds()), end
		}
	}
	return waits
}

func (r *unchangedResult) listWaits() []float64 { return listWaits(r.presses...) }

// extrapolate returns the seconds of count prompts in a row. Each counts as the fastest measured one, so that a
// delay from another program does not inflate a gain.
func (r *unchangedResult) extrapolate(count int) float64 {
	return float64(count) * slices.Min(r.listWaits())
}

// reportUnchanged reports the figures of each scene that has ended. It returns an error if saved pixels differ.
func (b *eveningBench) reportUnchanged(alone, both unchangedResults) (err error) {
	for _, s := range unchangedScenes() {
		without, with := alone[s.name], both[s.name]
		if with == nil || without == nil && s.kind != restartScene {
			continue
		}
		switch s.kind {
		case firstScene:
		case queueScene:
			b.reportQueue(s, without, with)
		case coldScene:
			b.Figure(s.title+": gain", without.seconds()/with.seconds(), harness.Target{Want: 1}, "%.1f s and %.1f s; %s", without.seconds(), with.seconds(), with.describe())
		case restartScene:
			b.Row(s.title+": prompts served", fmt.Sprint(with.served), "", "of %d, in %.1f s", s.prompts, with.seconds())
		case localScene:
			err = errors.Join(err, b.reportLocal(s, without, with))
		case preparedScene:
			reference := without.extrapolate(s.prompts)
			b.Ratio(s.title+": gain", reference/with.seconds(), "%.1f s and %.1f s; %s", reference, with.seconds(), with.describe())
		case preparedAndPause:
			wait, image := harness.Median(with.listWaits()[1:]), slices.Min(without.listWaits()) // nothing is prepared for the first press
			b.Figure(s.title+": the wait ÷ ComfyUI alone", wait/image, harness.Target{Want: 0.35, IsMax: true}, "%.2f s and %.2f s; %s", wait, image, with.describe())
		}
	}
	return err
}

func (b *eveningBench) reportQueue(s unchangedScene, without, with *unchangedResult) {
	reference, measured := without.extrapolate(s.prompts), without.presses[0]
	b.Ratio(s.title+": gain", reference/with.seconds(), "%.1f s (from %d prompts) and %.1f s; %s", reference, measured.Succeeded, with.seconds(), with.describe())
	b.Note("serial work of %.2f s per prompt limits that gain to %.2f", measured.SerialSeconds()/float64(measured.Succeeded), measured.MaxGain())
}

func (b *eveningBench) reportLocal(s unchangedScene, without, with *unchangedResult) error {
	got, reference := harness.Median(with.listWaits()), harness.Median(without.listWaits())
	b.Figure(s.title+" ÷ ComfyUI alone", got/reference, harness.Target{Want: 1.01, IsMax: true}, "%.3f s and %.3f s, medians of %d; %s", got, reference, s.prompts, with.describe())
	b.Row(s.title+": loads of a local model", fmt.Sprint(with.loads), "", "ComfyUI alone has %d", without.loads)
	if len(slices.Compact(slices.Clone(without.outputs))) < len(without.outputs) {
		return fmt.Errorf("%s: different prompts saved equal pixels, so a comparison would prove nothing", s.title)
	}
	if !slices.Equal(with.outputs, without.outputs) {
		return fmt.Errorf("%s: the saved pixels differ from those of ComfyUI alone", s.title)
	}
	return nil
}
