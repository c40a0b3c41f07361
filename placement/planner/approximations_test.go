// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package planner_test

import (
	"math"
	"strings"
	"testing"

	"github.com/distorch/distorch/placement"
	"github.com/distorch/distorch/placement/planner"
)

const wanLightning = "wan2.2-14b-lightning-fp8"

func TestOnlyApproximationsThatPayAreOffered(t *testing.T) {
	for _, c := range []struct{ name, model, nic, gpus, want string }{
		{"a video on 1 GbE", wanLightning, "1gbps", "rtx3090 rtx3090", "Coded state in 3 bits"},
		{"a faster link hides more bits", wanLightning, "2.5gbps", "rtx3090 rtx3090", "Coded state in 4 bits"},
		{"the exact exchange is hidden", "wan2.1-14b-lightning-fp8", "100gbps", "rtx3090 rtx3090", ""},
		{"so is that of a pair", wanLightning, "100gbps", "rtx3090 rtx3090", ""},
		{"too few steps and too slow a link", wanLightning, "100mbps", "rtx3090 rtx3090", ""},
		{"many steps", "flux1-dev-fp8", "1gbps", "rtx3090 rtx3090", "Parallel steps"},
		{"guidance uses both PCs", "wan2.2-14b-fp8", "1gbps", "rtx3090 rtx3090", ""},
		{"a recorded model with guidance", "sdxl", "1gbps", "rtx3060 rtx3060 rtx3060 rtx3060", "Parallel steps"},
		{"two numerics classes", "flux1-dev-fp8", "1gbps", "rtx4090 rtx5090", ""},
		{"a loader cannot group different GPUs", "z-image-turbo", "2.5gbps", "rtx5070ti rtx3080", ""},
		{"one PC", "flux1-dev-fp8", "1gbps", "rtx3090", ""},
	} {
		var titles []string
		for _, a := range compareWithApproximations(t, c.model, pcs(t, c.nic, strings.Fields(c.gpus)...)).Approximations {
			titles = append(titles, a.Title)
			if a.Speedup < 1.1 || a.Speedup > float64(len(a.Devices)) || !strings.Contains(a.Text, "changes the output") {
				t.Errorf("%s: %+v", c.name, a)
			}
		}
		if got := strings.Join(titles, ", "); got != c.want {
			t.Errorf("%s: offered %q, want %q", c.name, got, c.want)
		}
	}
}

func TestStateBitsGiveTheOfferedForecast(t *testing.T) {
	q := question(t, wanLightning, pcs(t, "1gbps", "rtx3090", "rtx3090"))
	exact := answer(t, q)
	offered := exact.Verdict.Comparison.Approximations[0]
	q.Tables.StateBits = offered.StateBits
	coded := answer(t, q)
	c, s := coded.Verdict.Comparison, coded.Plan.Stages[0]
	if math.Abs(c.Speedup/offered.Speedup-1) > 0.005 || c.Alone.ImageSeconds != exact.Verdict.Comparison.Alone.ImageSeconds || c.Approximations != nil {
		t.Errorf("offered %+v, but got %+v", offered, c)
	}
	if s.Exchange != placement.ExchangeState || !strings.HasSuffix(s.Class, placement.StateClass(offered.StateBits)) {
		t.Errorf("exchange %q in class %s", s.Exchange, s.Class)
	}
	checkJSON(t, exact)
	checkJSON(t, coded)
}

func TestCodedPairIsLoadedForEveryVideo(t *testing.T) {
	beyondSteps := func(model string) float64 {
		a := compareWithApproximations(t, model, household(t, "1gbps", "rtx3090", "rtx3090")).Approximations[0]
		return a.ImageSeconds - a.StepsSeconds
	}
	const want = 2 * 14.5e9 / 3e9 // both files from an NVMe disk
	if got := beyondSteps(wanLightning) - beyondSteps("wan2.1-14b-lightning-fp8"); math.Abs(got/want-1) > 0.05 {
		t.Errorf("a pair takes %g s longer than one model, want %g s", got, want)
	}
}

func TestCodedTablesConvertBetweenBits(t *testing.T) {
	for _, name := range []string{"flux1-dev", "z-image-turbo", "ltx-2"} {
		q := question(t, name, pcs(t, "1gbps", "rtx3090"))
		table := func(bits int) placement.Model {
			q.Tables.StateBits = bits
			m, _, err := offline(q).Model.Table(q.Tables, 1)
			if err != nil {
				t.Fatal(err)
			}
			return m
		}
		exact, converted, want := table(0), table(2).WithStateBits(4), table(4)
		if want.Tokens != exact.Tokens || want.Weights() != exact.Weights() {
			t.Errorf("%s: %g tokens and %s of weights, want %g and %s", name, want.Tokens, want.Weights(), exact.Tokens, exact.Weights())
		}
		for i, r := range want.Runs {
			if got := converted.Runs[i].Block.Coded.Codes; got != r.Block.Coded.Codes || got == 0 {
				t.Errorf("%s, %s: %d bytes of codes, want %d", name, r.Name, got, r.Block.Coded.Codes)
			}
		}
	}
}

func TestRecordedModelRefusesStateBits(t *testing.T) {
	q := question(t, "sdxl", pcs(t, "1gbps", "rtx3090"))
	q.Tables.StateBits = 3
	if _, err := planner.Answer(q); err == nil || !strings.Contains(err.Error(), "sdxl runs as a recorded model") {
		t.Errorf("got %v", err)
	}
}

func TestParallelStepsSeconds(t *testing.T) {
	for steps, want := range map[int]float64{1: 2, 2: 4, 3: 5, 20: 31} {
		if got := planner.ParallelStepsSeconds(steps, 2, 3); got != want {
			t.Errorf("%d steps: %g s, want %g", steps, got, want)
		}
	}
}

func TestVerdictSaysWhenStateBitsGainNothing(t *testing.T) {
	for link, want := range map[string]bool{"1gbps": false, "100mbps": true} {
		q := question(t, wanLightning, pcs(t, link, "rtx3090", "rtx3090"))
		q.Tables.StateBits = 3
		if text := answer(t, q).Verdict.Comparison.Text; strings.Contains(text, "gains nothing") != want {
			t.Errorf("with %s: %s", link, text)
		}
	}
}
