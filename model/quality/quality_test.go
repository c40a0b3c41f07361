// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package quality

import (
	"math"
	"strings"
	"testing"
	"time"

	"github.com/distorch/distorch/model/compare"
)

var same = compare.Result{Values: 8, EqualBits: true, PSNR: compare.Float(math.Inf(1))}

func off(relative float64) compare.Result {
	return compare.Result{Values: 8, Differing: 2, Relative: compare.Float(relative)}
}

// send passes a measurement of steps through its JSON, as a command does.
func send(t *testing.T, m Measurement, steps ...compare.Result) Report {
	t.Helper()
	m.Source, m.Subject, m.Reference = SourceCompare, "a", "b"
	for i, r := range steps {
		m.Add(strings.Repeat("<", 500), new(i+1), r)
	}
	data, err := m.Encode()
	if err == nil {
		m, err = Decode(data)
	}
	if err != nil {
		t.Fatal(err)
	}
	return Judge("id", time.Time{}, m)
}

func TestVerdicts(t *testing.T) {
	nan := same
	nan.A.NaN, nan.B.NaN = 1, 1
	for _, tc := range []struct {
		m        Measurement
		steps    []compare.Result
		verdict  Verdict
		headline string
	}{
		{Measurement{Guaranteed: true}, []compare.Result{same, same}, Identical, "“a” is bit-identical to “b” in all 2 compared steps."},
		{Measurement{Guaranteed: true}, []compare.Result{same, off(1e-7)}, Beyond, "“a” differs from “b” although it must be bit-identical: step 2 has a relative L2 of 1e-07."},
		{Measurement{}, []compare.Result{off(0.002), off(0.001)}, Differs, "“a” differs from “b” by at most a relative L2 of 0.002, in step 1."},
		{Measurement{Tolerance: new(0.01)}, []compare.Result{same, off(0.01)}, Within, "“a” is within the tolerance of “b”: the largest difference is a relative L2 of 0.01, in step 2."},
		{Measurement{Tolerance: new(0.01)}, []compare.Result{off(math.Inf(1))}, Beyond, "“a” differs from “b” by more than the tolerance: step 1 has an infinite relative L2."},
		{Measurement{Tolerance: new(0.0)}, []compare.Result{off(0)}, Beyond, "“a” differs from “b” by more than the tolerance: step 1 has a relative L2 of 0."},
		{Measurement{Tolerance: new(0.0)}, []compare.Result{{Values: 8}}, Within, "“a” has the same values as “b”, in other data types."},
		{Measurement{Tolerance: new(1.0), Unmatched: 3}, []compare.Result{same}, Beyond, "“a” differs from “b”: only one side has 3 of the tensors or files."},
		{Measurement{}, []compare.Result{off(1), nan}, NotFinite, "“a” or “b” has NaN or infinite values in step 2."},
	} {
		if r := send(t, tc.m, tc.steps...); r.Verdict != tc.verdict || r.Headline != tc.headline || (r.Fix != "") != (tc.verdict == Beyond || tc.verdict == NotFinite) {
			t.Errorf("%s %q with the fix %q, want %s %q", r.Verdict, r.Headline, r.Fix, tc.verdict, tc.headline)
		}
	}
}

func TestManyPointsKeepTheWorst(t *testing.T) {
	steps := make([]compare.Result, 1000)
	for i := range steps {
		steps[i] = off(0.001)
	}
	steps[776] = off(0.5)
	if r := send(t, Measurement{}, steps...); len(r.Points) != maxPoints || r.Compared != 1000 || *r.Points[r.Worst].Step != 777 {
		t.Errorf("%d points of %d: %s", len(r.Points), r.Compared, r.Headline)
	}
}

func TestDecodeRefuses(t *testing.T) {
	const head = `{"source":"run","subject":"a","reference":"b","compared":1,`
	for data, want := range map[string]string{
		strings.Repeat(" ", maxBytes+1):            "at most",
		`{"source":`:                               "not valid JSON",
		`{"source":"x"}`:                           "want run or compare",
		`{"source":"run"}`:                         "subject and reference",
		head + `"points":[]}`:                      "0 points",
		head + `"points":[{},{}]}`:                 "do not agree",
		head + `"tolerance":-1,"points":[{}]}`:     "tolerance",
		head + `"points":[{"relative_l2":-1}]}`:    "point 1: want no negative",
		head + `"points":[{"differing":1}]}`:       "point 1: differing",
		head + `"points":[{"relative_l2":1e999}]}`: "not valid JSON",
	} {
		if _, err := Decode([]byte(data)); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%.100s: %v, want %q", data, err, want)
		}
	}
}
