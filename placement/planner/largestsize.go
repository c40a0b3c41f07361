// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner

import (
	"errors"
	"fmt"
	"maps"
	"sort"

	"github.com/distorch/distorch/internal/base/plaintext"
	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/whatif"
)

const (
	sideStep = 32  // pixels; every model takes multiples of it
	minSide  = 128 // pixels; a smaller picture is no useful advice
)

// LargestSize describes the largest request that fits, given the words of one that does not. It returns "" if it finds
// none. A video keeps its picture and gets fewer frames, in steps of frameStep. If that does not suffice, the picture
// shrinks with its aspect ratio. It is a binary search, so fits must hold for all requests below one that fits.
func LargestSize(words map[string]int64, frameStep int64, fits func(words map[string]int64) bool) string {
	width, height, frames := words["width"], words["height"], words["frames"]
	frameStep = max(frameStep, 1)
	// search returns the description of the last of n growing sizes that fits.
	search := func(n int64, size func(i int64) (width, height, frames int64)) (text string) {
		sort.Search(int(n), func(i int) bool {
			w, h, f := size(int64(i))
			smaller := maps.Clone(words)
			if smaller["width"], smaller["height"] = w, h; frames > 0 {
				smaller["frames"] = f
			}
			if !fits(smaller) {
				return true
			}
			if text = fmt.Sprintf("%dx%d", w, h); frames > 1 {
				text = plaintext.Count(int(f), "frame") + " of " + text
			}
			return false
		})
		return text
	}
	shorter := (max(frames, 1) - 1 + frameStep - 1) / frameStep
	if text := search(shorter, func(i int64) (_, _, _ int64) { return width, height, 1 + i*frameStep }); text != "" {
		return text
	}
	short := min(width, height)
	return search((short-minSide+sideStep-1)/sideStep, func(i int64) (_, _, _ int64) {
		scale := func(side int64) int64 { return side * (minSide + i*sideStep) / short / sideStep * sideStep }
		return scale(width), scale(height), frames
	})
}

// addLargestSize completes a refusal whose cause is the request's size.
func (s *Offline) addLargestSize(refusal error, t whatif.Tables, o placement.Objective, limits Limits) {
	e, isRefusal := errors.AsType[*placement.InfeasibleError](refusal)
	words, inFlight, err := ParseWorkload(t.Workload)
	if !isRefusal || e.Working == 0 || err != nil {
		return
	}
	e.LargestSize = LargestSize(words, s.Model.Usual().FrameStep, func(words map[string]int64) bool {
		if t.Workload = FormatWorkload(words); inFlight > 0 {
			t.Workload += fmt.Sprintf(",in_flight=%d", inFlight)
		}
		smaller, err := s.Place(t, o, limits, Brief)
		return err == nil && smaller.Plan != nil
	})
}
