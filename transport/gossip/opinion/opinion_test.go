// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package opinion

import "testing"

func TestJudge(t *testing.T) {
	yes := func(of string) Word { return Word{Of: of, Reaches: true} }
	no := func(of string) Word { return Word{Of: of} }
	silent := func(of string) Word { return Word{Of: of, Silent: true} }
	for _, tc := range []struct {
		name string
		give Case
		want Verdict
	}{
		{"two machines: nobody else can say", Case{By: "co", Words: []Word{no("co")}}, Gone},
		{"two machines, and the answer comes after all", Case{By: "co", Words: []Word{yes("co")}}, Alive},
		{"nobody was asked", Case{By: "co"}, Gone},
		{"the other agrees", Case{By: "co", Words: []Word{no("co"), no("a")}}, Gone},
		{"a cable between the two", Case{By: "co", Words: []Word{no("co"), yes("a")}}, Apart},
		{"one of three reaches it", Case{By: "co", Words: []Word{no("co"), no("a"), yes("b"), silent("c")}}, Apart},
		{"the coordinator was asleep", Case{By: "co", Words: []Word{yes("co"), yes("a")}}, Alive},
		{"cut off from everybody", Case{By: "co", Words: []Word{no("co"), silent("a"), silent("b")}}, CutOff},
		{"another is gone too", Case{By: "co", Words: []Word{no("co"), silent("a"), no("b")}}, Gone},
		{"its machine says that nobody listens", Case{By: "co", Refused: true}, Gone},
		{"it says so, and others are silent", Case{By: "co", Refused: true, Words: []Word{no("co"), silent("a")}}, Gone},
		{"a firewall refuses one alone", Case{By: "co", Refused: true, Words: []Word{no("co"), yes("a")}}, Apart},
		{"a stage blames the next, the coordinator reaches it", Case{By: "a", Words: []Word{yes("co"), no("a")}}, Apart},
	} {
		if got := Judge(tc.give); got != tc.want {
			t.Errorf("%s: %v, want %v", tc.name, got, tc.want)
		}
	}
}

func (v Verdict) String() string {
	return [...]string{"gone", "alive", "apart", "cut off"}[v]
}
