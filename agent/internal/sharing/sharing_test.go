// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package sharing

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/internal/base/pausefile"
	"github.com/distorch/distorch/model/tensor"
)

func TestGPUDetector(t *testing.T) {
	// One character is one second. In work, w is a run and m a measurement. others is in GiB.
	for name, c := range map[string]struct {
		busy, work, others string
		want               int // the second of the detection
	}{
		"a game":                   {".#######", "........", "00000000", 3},
		"short bursts":             {".##.##.#", "........", "00000000", -1},
		"own work with gaps":       {".#######", ".ww..ww.", "00000000", -1},
		"a game during work":       {".#######", ".wwwwwww", "00033333", 5},
		"a small game after work":  {".#######", ".ww.....", "00000000", 5},
		"an idle program's memory": {"..######", "..wwwwww", "05555555", -1},
		"one wrong reading":        {".#######", ".wwwwwww", "00300000", -1},
		"a kernel trial":           {".#######", ".mmmmmm.", "03333330", -1},
	} {
		var d GPUDetector
		var got []bool
		for i := range c.busy {
			others := tensor.Bytes(c.others[i]-'0') * tensor.GiB
			s := Sample{At: time.Unix(int64(i), 0), Percent: 99 * strings.Count(c.busy[i:i+1], "#"), Used: others, HasOwnWork: c.work[i] == 'w', IsMeasuring: c.work[i] == 'm'}
			got = append(got, d.Observe(s, func() tensor.Bytes { return others }))
		}
		if at := slices.Index(got, true); at != c.want {
			t.Errorf("%s: detected at %d, want %d", name, at, c.want)
		}
	}
}

func TestOnlyAGamePausesAnIdleGPU(t *testing.T) {
	// The GPU is busy from second 300 on. Other programs take 3 GiB at loadedAt.
	for name, c := range map[string]struct {
		busy     Sample
		loadedAt int64
		isGame   bool
	}{
		"a moving mouse":                   {Sample{Percent: 55, Power: 0.1, Clock: 0.1}, 999, false},
		"an animated page":                 {Sample{Percent: 100, Power: 0.15, Clock: 0.3}, 999, false},
		"a video at a high clock":          {Sample{Percent: 60, Power: 0.25, Clock: 0.9}, 999, false},
		"a browser beside an idle ComfyUI": {Sample{Percent: 55, Power: 0.1}, 10, false},
		"a laptop's browser":               {Sample{Percent: 55, Clock: 0.2}, 999, false},
		"a game":                           {Sample{Percent: 95, Power: 0.8}, 999, true},
		"a laptop's game":                  {Sample{Percent: 95, Clock: 0.85}, 999, true},
		"a light game after its loading":   {Sample{Percent: 60, Power: 0.3}, 270, true},
	} {
		var d GPUDetector
		for second := range int64(600) {
			var s Sample
			if second >= 300 {
				s = c.busy
			}
			s.At = time.Unix(second, 0)
			if second >= c.loadedAt {
				s.Used = 3 * tensor.GiB
			}
			if got := d.Observe(s, func() tensor.Bytes { return s.Used }); got != (c.isGame && second >= 302) {
				t.Errorf("%s: detected is %v in second %d", name, got, second)
				break
			}
		}
	}
}

func TestPolicy(t *testing.T) {
	var p Policy
	game := pausefile.Status{Cause: pausefile.CauseGPUBusy}
	for _, step := range []struct {
		second      int64
		in          Input
		cause       string
		isFinishing bool
	}{
		{0, Input{Use: game, IsExempt: true}, "", false},
		{1, Input{Use: game, OpenRuns: 1}, "gpu_busy", true},
		{2, Input{OpenRuns: 1, EndedRuns: 1}, "gpu_busy", false}, // A later run does not count.
		{120, Input{}, "gpu_busy", false},
		{121, Input{}, "", false},
		{200, Input{Use: game, OpenRuns: 1}, "gpu_busy", true},
		{260, Input{OpenRuns: 1}, "gpu_busy", false},
		{261, Input{IsRequested: true}, "owner", false},
		{262, Input{}, "gpu_busy", false},
		{263, Input{IsExempt: true}, "", false},
		{264, Input{IsRequested: true, IsExempt: true, OpenRuns: 1}, "owner", false},
		{265, Input{Use: game}, "gpu_busy", false},
		{266, Input{Use: game, IgnoresGames: true}, "", false},
		{267, Input{Use: pausefile.Status{Cause: pausefile.CauseComfyUI}, IgnoresGames: true}, "comfyui", false},
		{268, Input{Use: game, IgnoresGames: true}, "comfyui", false},
	} {
		step.in.Now = time.Unix(step.second, 0)
		if got := p.Step(step.in); got.Cause != step.cause || got.IsFinishing != step.isFinishing {
			t.Errorf("second %d: %+v, want %q, finishing %v", step.second, got, step.cause, step.isFinishing)
		}
	}
}
