// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sharing

import (
	"testing"
	"time"

	"github.com/distorch/distorch/model/tensor"
)

func TestDetectorBesideAGuestChild(t *testing.T) {
	// A period is a number of samples with the GiB in use, and the GiB that the child reports before each of them.
	type period struct {
		seconds, used, reported int
		isIdle                  bool
	}
	const noReport = -1
	idle := period{3, 1, noReport, true}
	start := period{1, 2, 0, false}
	steps := period{10, 7, 6, false}
	for name, c := range map[string]struct {
		periods []period
		isGame  bool
	}{
		"a slow load":     {[]period{idle, start, {20, 7, noReport, false}, steps}, false},
		"a long decoding": {[]period{idle, start, steps, {1, 12, 6, false}, {20, 12, noReport, false}, {1, 7, 6, false}}, false},
		"a job's end between a decoding and a load": {
			[]period{idle, start, steps, {5, 12, noReport, false}, {1, 12, 6, false}, {20, 12, noReport, false}}, false,
		},
		"a browser that opens between jobs": {
			[]period{idle, start, steps, {5, 10, noReport, true}, {10, 10, 6, false}}, false,
		},
		"a game during a job": {[]period{idle, start, steps, {6, 10, 6, false}}, true},
	} {
		var d GPUDetector
		now, isGame := time.Unix(1000, 0), false
		for _, p := range c.periods {
			for range p.seconds {
				now = now.Add(time.Second)
				s := Sample{At: now, Used: tensor.Bytes(p.used) * tensor.GiB, Guest: &GuestUsage{HasWorked: !p.isIdle}}
				if !p.isIdle {
					s.Percent = 99
				}
				if p.reported != noReport {
					s.Guest.Add(tensor.Bytes(p.reported) * tensor.GiB)
				}
				isGame = d.Observe(s, func() tensor.Bytes { return s.Used }) || isGame
			}
		}
		if isGame != c.isGame {
			t.Errorf("%s: a game is reported: %v", name, isGame)
		}
	}
}

func TestGameBesideAnIdleGuestChild(t *testing.T) {
	var d GPUDetector
	for second, want := range []bool{false, false, true} {
		s := Sample{At: time.Unix(int64(1000+second), 0), Percent: 99, Guest: &GuestUsage{}}
		if got := d.Observe(s, nil); got != want {
			t.Errorf("after %d s, a game is reported: %v", second, got)
		}
	}
}
